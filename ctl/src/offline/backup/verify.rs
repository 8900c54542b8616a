//! `backup verify`: restores as `backup restore` does, reads the result back, and loads it as a member would.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use detcd_backup::archive::parse_name;
use detcd_backup::error::BackupError;
use detcd_backup::inspect::check_all;
use detcd_backup::replay::History;
use detcd_core::backup::catalog;
use detcd_core::backup::record::Record;
use detcd_core::backup::schedule::IDLE_INTERVAL;
use detcd_io::clock::wall_millis;
use detcd_io::fault::Fault;
use detcd_io::store::backend::Backend as _;
use detcd_io::store::buckets::Bucket;
use futures_util::StreamExt as _;
use tokio::runtime::Handle;

use crate::archive::{ArchiveArguments, Listing, Target, TargetArguments, describe_time};
use crate::failure::{Exit, Outcome};
use crate::offline::restore::arguments::MemberArguments;
use crate::offline::source::Source;
use crate::offline::{lmdb_copy, load_store};
use crate::output::Printer;
use crate::output::json::Object;
use crate::text::eprint_line;
use crate::times::{format_millis, parse_period};

/// The tables with users' data. A restore rewrites the membership.
const COMPARED: [Bucket; 5] = [Bucket::Key, Bucket::Lease, Bucket::Auth, Bucket::AuthUsers, Bucket::AuthRoles];

/// Stands for damage that the members see in their own listings.
const NO_SEGMENT: u64 = 0;
/// The newest failures suffice for a new snapshot.
const RECORDED_FAILURES_MAX: usize = 32;

/// Restores into a scratch directory, and compares the result with the hash recorded at backup time. Defaults to the
/// latest state of the most recently written timeline.
#[derive(Args)]
pub(in crate::offline) struct VerifyBackup {
    #[command(flatten)]
    archive: ArchiveArguments,
    #[command(flatten)]
    target: TargetArguments,
    /// Where to create the scratch directory, which needs twice the size of the data. Defaults to TMPDIR.
    #[arg(long, value_name = "DIR")]
    scratch_dir: Option<PathBuf>,
    /// Fails if the last upload is older than this. An idle cluster uploads once a minute, which is allowed for.
    #[arg(long, value_name = "DURATION", value_parser = parse_period)]
    max_age: Option<Duration>,
    /// Also reads and checks every object: of all timelines, or of the selected one.
    #[arg(long)]
    all: bool,
}

impl VerifyBackup {
    pub(super) fn run(self, runtime: &Handle, printer: Printer) -> Outcome {
        let mut listing = runtime.block_on(self.archive.list())?;
        let mut others = listing.candidates();
        let timeline = others.pop().expect("a listing has a timeline");
        if self.all {
            runtime.block_on(check_archive(&listing))?;
        }
        let omitted = if self.all { "is read, but not restored or checked for its age" } else { "is not verified" };
        for other in others {
            eprint_line(format!("Warning: timeline {other:016x} {omitted}; select one with --timeline"));
        }
        listing.warn_of_damage(timeline);
        let mut blamed = Vec::new();
        let result = self.verify(&mut listing, timeline, &mut blamed, runtime, printer);
        // A wrong key or a full scratch directory says nothing about the archive.
        blamed.extend(listing.damaged_segment().map(|segment| segment.nonce));
        runtime.block_on(record_failures(&listing, timeline, &blamed));
        result
    }

    fn check_age(&self, listing: &Listing, timeline: u64) -> Outcome {
        let last = listing.timelines[&timeline].last_upload_millis().unwrap_or(0);
        // A time in the future would otherwise pass until it is reached.
        let age = Duration::from_millis(listing.millis.abs_diff(last));
        if self.max_age.is_some_and(|max_age| max_age + IDLE_INTERVAL < age) {
            let message =
                format!("the backup restores, but its last upload at {} is beyond --max-age", format_millis(last));
            return Err(Exit::ERROR
                .with_message(message)
                .hint("look for \"backup failed\" in the leader's log, and check this host's clock"));
        }
        Ok(())
    }

    /// Adds the nonces of damaged segments to `blamed`.
    fn verify(
        &self,
        listing: &mut Listing,
        timeline: u64,
        blamed: &mut Vec<u64>,
        runtime: &Handle,
        printer: Printer,
    ) -> Outcome {
        let target = self.target.target();
        if target == Target::Latest && listing.timelines[&timeline].plan(catalog::Target::Latest).is_err() {
            blamed.push(NO_SEGMENT);
        }
        let replay = runtime.block_on(listing.replay(timeline, target, History::Uncompacted))?;
        let revision = replay.plan().revision;
        let (snapshot, whole) = (replay.plan().segments[0], *replay.plan().last_whole());
        let when = describe_time(replay.plan());
        // The restore would fall back to an older snapshot, but the operator must learn of the loss.
        let mut damage = listing.listed_damage(timeline).into_iter();
        if let Some((_, error)) = damage.find(|(segment, _)| snapshot < *segment && segment.index <= whole.index) {
            blamed.push(NO_SEGMENT);
            return Err(error.into());
        }
        let parent = self.scratch_dir.clone().unwrap_or_else(std::env::temp_dir);
        let scratch = tempfile::tempdir_in(&parent).map_err(Fault::disk("create a scratch directory in", &parent))?;
        let (data_dir, (source, archive)) =
            (scratch.path().join("data"), Source::from_archive(&self.archive.url, replay, runtime));
        MemberArguments::standalone(&data_dir).to_restore("")?.run(source, None)?;
        let store = load_store(lmdb_copy::copy(&Source::open(&data_dir, Duration::ZERO)?, &data_dir.join("lmdb"))?)?;
        let recorded = archive.recorded_digests();
        let restored = store.backend().digests()?.unwrap_or_default();
        let mut hash = 0_u64;
        // No lease table was recorded between two uploads.
        for table in COMPARED.into_iter().filter(|table| *table != Bucket::Lease || revision == whole.revision) {
            if recorded[table.position()] != restored[table.position()] || store.current() != revision {
                blamed.push(snapshot.nonce);
                let message =
                    format!("the restored table {} does not match the hash recorded at backup time", table.name());
                return Err(Exit::ERROR
                    .with_message(message)
                    .hint("take a backup with detcdctl snapshot save, and report this"));
            }
            hash = hash.wrapping_add(restored[table.position()].sum);
        }
        listing.warn_of_plaintext();
        self.check_age(listing, timeline)?;
        if target == Target::Latest
            && let Err(error) = runtime.block_on(listing.archive.set_verified(timeline, wall_millis(), revision))
        {
            eprint_line(format!("Warning: failed to record the result for the members' metrics: {error}"));
        }
        let timeline = format!("{timeline:016x}");
        let time = format_millis(whole.millis);
        let keys = store.live_keys();
        let hash = format!("{hash:016x}");
        let line =
            format!("verified revision {revision} of timeline {timeline}, {when}: key count {keys}, hash {hash}");
        let object =
            Object::default().with_text("timeline", &timeline).with("revision", revision).with_text("time", &time);
        printer.output().line(line).json(|| object.with("keys", keys).with_text("hash", &hash).to_string()).print()
    }
}

/// Tells the members, which then alert and upload a snapshot.
async fn record_failures(listing: &Listing, timeline: u64, nonces: &[u64]) {
    let millis = wall_millis();
    for &nonce in nonces.iter().rev().take(RECORDED_FAILURES_MAX) {
        if let Err(error) = listing.archive.add_record(timeline, Record::Failed { millis, nonce }).await {
            return eprint_line(format!("Warning: failed to report the damage to the members: {error}"));
        }
    }
}

/// Reads every object, and prints all damage.
async fn check_archive(listing: &Listing) -> Outcome {
    let mut total = 0;
    for timeline in listing.candidates() {
        let catalog = &listing.timelines[&timeline];
        let listed = listing.listed_damage(timeline).into_iter();
        let mut damage: Vec<(u64, String)> =
            listed.map(|(segment, error)| (!segment.nonce, error.to_string())).collect();
        let windows = catalog.windows();
        if let Some((first, window)) = catalog.finished().next().zip(windows.first())
            && !first.is_snapshot()
            && first.after < window.first.revision
            && first.index < window.first.index
        {
            let revision = window.first.revision;
            eprint_line(format!(
                "Warning: timeline {timeline:016x} has no snapshot for its changes before revision {revision}; unless these have expired, it was deleted"
            ));
        }
        for (position, window) in windows.iter().enumerate() {
            let end = windows.get(position + 1).map_or(i64::MAX, |next| next.first.revision);
            let after = window.last.revision;
            let gap = format!("timeline {timeline:016x} lacks the changes after revision {after}");
            // A gap from an outage ends with a snapshot. Changes within a gap show that their predecessor was uploaded.
            if catalog.finished().any(|segment| after < segment.revision && segment.revision < end) {
                damage.push((!window.last.nonce, gap));
            } else if end < i64::MAX {
                eprint_line(format!("Warning: {gap}, up to the snapshot of revision {end}"));
            }
        }
        let mut results = std::pin::pin!(check_all(&listing.archive, timeline, catalog));
        let mut oldest_index = 0;
        while let Some(result) = results.next().await {
            let Err(error) = result else { continue };
            let Some((_, (segment, _))) = error.damaged_object().and_then(parse_name) else { return Err(error.into()) };
            // The object may have expired since the listing.
            let is_missing = matches!(error, BackupError::Missing(_));
            if is_missing && oldest_index < segment.index {
                let current = listing.archive.timelines().await?.remove(&timeline).unwrap_or_default();
                oldest_index = current.snapshots().next().map_or(0, |oldest| oldest.index);
            }
            damage.extend((!is_missing || oldest_index < segment.index).then(|| (segment.nonce, error.to_string())));
        }
        listing.warn_of_plaintext();
        damage.iter().for_each(|(_, message)| eprint_line(format!("Damage: {message}")));
        total += damage.len();
        damage.dedup_by_key(|(nonce, _)| *nonce);
        record_failures(listing, timeline, &damage.iter().map(|(nonce, _)| *nonce).collect::<Vec<_>>()).await;
    }
    let hint = "a running cluster uploads a new snapshot; detcdutl backup list shows the remaining restore points";
    if total == 0 { Ok(()) } else { Err(Exit::ERROR.with_message("the archive is damaged").hint(hint)) }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    #[tokio::test]
    async fn age_ends_at_the_listing_and_not_after_the_restore() {
        let path = std::fs::canonicalize(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/archive/format-1"));
        let url = path.as_ref().unwrap().to_str().unwrap();
        let matches =
            VerifyBackup::augment_args(Command::new("verify")).get_matches_from(["verify", url, "--max-age=1h"]);
        let verify = VerifyBackup::from_arg_matches(&matches).unwrap();
        let mut listing = verify.archive.list().await.unwrap();
        let timeline = listing.candidates()[0];
        let last = listing.timelines[&timeline].last_upload_millis().unwrap();
        for (minutes, is_fresh) in [(59, true), (62, false)] {
            listing.millis = last + minutes * 60_000;
            assert_eq!(verify.check_age(&listing, timeline).is_ok(), is_fresh);
        }
    }
}
