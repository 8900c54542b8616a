//! The arguments that select a backup archive and a restore point in it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use clap::{Args, value_parser};
use detcd_backup::archive::{Archive, Cipher, object_name};
use detcd_backup::encryption::AgeKeys;
use detcd_backup::error::BackupError;
use detcd_backup::providers;
use detcd_backup::replay::{History, Replay};
use detcd_core::backup::catalog::{Catalog, PlanError, RestorePlan, Target};
use detcd_io::clock::wall_millis;

use crate::failure::{Exit, Failure, Outcome};
use crate::text::eprint_line;
use crate::times::{self, format_millis};

const LIST_HINT: &str = "detcdutl backup list shows the restore points";

#[derive(Args, Debug)]
pub(crate) struct ArchiveArguments {
    /// The archive, as in --backup-url.
    pub(crate) url: String,
    /// The timeline, if the archive has several.
    #[arg(long, value_name = "ID", value_parser = |text: &str| u64::from_str_radix(text, 16))]
    pub(crate) timeline: Option<u64>,
    /// A file with age private keys, for an encrypted archive. Can be repeated.
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
}

#[derive(Args, Debug)]
pub(crate) struct TargetArguments {
    /// Selects the state at this revision.
    #[arg(long, value_name = "REV", value_parser = value_parser!(i64).range(1..))]
    to_revision: Option<i64>,
    /// Selects the last upload by this time. Takes a time with a zone, or an age such as "5m ago".
    #[arg(long, value_name = "TIME", value_parser = times::parse, conflicts_with = "to_revision")]
    to_time: Option<u64>,
}

impl TargetArguments {
    pub(crate) fn target(&self) -> Target {
        self.to_time.map_or_else(|| self.to_revision.map_or(Target::Latest, Target::Revision), Target::Time)
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        Self { hint: error.hint().map(str::to_owned), ..Exit::ERROR.with_message(error) }
    }
}

/// An archive with at least one timeline.
pub(crate) struct Listing {
    pub(crate) archive: Archive,
    pub(crate) timelines: BTreeMap<u64, Catalog>,
    /// The timeline that the user selected. It exists.
    selected: Option<u64>,
}

impl ArchiveArguments {
    pub(crate) async fn list(&self) -> Outcome<Listing> {
        let archive = Archive { storage: providers::open(&self.url)?, cipher: self.cipher()? };
        let timelines = archive.timelines().await?;
        if timelines.is_empty() {
            let hint = "use exactly the members' --backup-url, and look for \"backup failed\" in the leader's log";
            // The parameters may hold a password.
            let url = self.url.split('?').next().unwrap_or_default();
            return Err(Exit::ERROR.with_message(format!("{url} has no backup")).hint(hint));
        }
        if let Some(timeline) = self.timeline.filter(|timeline| !timelines.contains_key(timeline)) {
            return Err(Exit::ERROR
                .with_message(format!("the archive has no timeline {timeline:016x}"))
                .hint(LIST_HINT));
        }
        Ok(Listing { archive, timelines, selected: self.timeline })
    }

    fn cipher(&self) -> Outcome<Option<Arc<dyn Cipher>>> {
        let mut keys = AgeKeys::default();
        for path in &self.identity {
            let failure =
                |cause| Exit::ERROR.with_message(format!("cannot use --identity {}: {cause}", path.display()));
            if keys.add_identities(&std::fs::read(path).map_err(|error| failure(error.to_string()))?) == 0 {
                let hint = "pass the file from age-keygen; if it has a passphrase, decrypt it with age -d first";
                return Err(failure("it has no valid AGE-SECRET-KEY line".to_owned()).hint(hint));
            }
        }
        Ok(if self.identity.is_empty() { None } else { Some(Arc::new(keys)) })
    }
}

impl Listing {
    /// The selected timeline, or all of them with the most recently written one last.
    pub(crate) fn candidates(&self) -> Vec<u64> {
        let mut ids = self.selected.map_or_else(|| self.timelines.keys().copied().collect(), |id| vec![id]);
        ids.sort_by_key(|id| self.timelines[id].finished().next_back().map(|last| last.millis));
        ids
    }

    /// The newest timeline is no safe default: it may belong to an empty cluster that replaced the lost one.
    pub(crate) fn only_timeline(&self) -> Outcome<u64> {
        let candidates = self.candidates();
        let last_upload = |id: &u64| Some((*id, self.timelines[id].finished().next_back()?));
        match candidates.iter().filter_map(last_upload).collect::<Vec<_>>().as_slice() {
            [] => Ok(candidates[0]),
            [(id, _)] => Ok(*id),
            several => {
                let lines = several.iter().map(|(id, last)| {
                    format!("\n  {id:016x} ends with revision {} at {}", last.revision, format_millis(last.millis))
                });
                let message = format!("the archive has several timelines:{}", lines.collect::<String>());
                Err(Exit::ERROR.with_message(message).hint("select one with --timeline ID"))
            }
        }
    }

    /// The names of the objects that finished uploads have lost.
    pub(crate) fn missing_objects(&self, timeline: u64) -> impl Iterator<Item = String> {
        self.timelines[&timeline].missing_parts().map(move |(segment, part)| object_name(timeline, &segment.name(part)))
    }

    pub(crate) fn plan(&self, timeline: u64, target: Target) -> Outcome<RestorePlan> {
        self.missing_objects(timeline).for_each(|name| eprint_line(format!("Warning: object {name} is missing")));
        let plan = self.timelines[&timeline].plan(target).map_err(plan_failure)?;
        let windows = self.timelines[&timeline].windows();
        let last = plan.last_whole();
        if matches!(target, Target::Time(_)) && windows.iter().rev().skip(1).any(|window| window.last == *last) {
            eprint_line(format!("Warning: that time is in a gap; using the state at {}", format_millis(last.millis)));
        }
        if matches!(target, Target::Time(millis) if wall_millis() < millis) {
            eprint_line("Warning: --to-time is in the future, so it selects the latest state; check the time zone");
        }
        Ok(plan)
    }

    pub(crate) async fn replay(&self, timeline: u64, target: Target, history: History) -> Outcome<Replay> {
        Ok(Replay::open(self.archive.clone(), timeline, self.plan(timeline, target)?, history).await?)
    }
}

/// When the restore point was the cluster's state, as far as the archive knows.
pub(crate) fn describe_time(plan: &RestorePlan) -> String {
    let whole = format_millis(plan.last_whole().millis);
    match plan.segments.last().filter(|last| plan.revision < last.revision) {
        Some(last) => format!("written between {whole} and {}", format_millis(last.millis)),
        None => format!("as of {whole}"),
    }
}

fn plan_failure(error: PlanError) -> Failure {
    let message = match error {
        PlanError::NoSnapshot => "the timeline has no complete snapshot".to_owned(),
        PlanError::TooOld { oldest } => {
            format!("the timeline starts with revision {} at {}", oldest.revision, format_millis(oldest.millis))
        }
        PlanError::TooNew { newest } => format!("the timeline ends at revision {newest}"),
        PlanError::Gap { after } => {
            format!(
                "the changes after revision {after} are missing; --to-revision {after} selects the state before the gap"
            )
        }
    };
    Exit::ERROR.with_message(message).hint(LIST_HINT)
}
