//! Compares an archive with the true times of acknowledged writes: no restore point expires early, a restore by time
//! selects the state of that time, and a graceful stop loses nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use detcd_backup::archive::{Archive, object_name};
use detcd_backup::inspect::refine;
use detcd_backup::replay::{History, Replay};
use detcd_core::backup::catalog::{Catalog, PlanError, Target};
use detcd_core::backup::times::{FAR_MILLIS, Selection};
use detcd_core::ids::LeaseId;
use detcd_io::clock::wall_millis;
use detcd_io::store::buckets::Bucket;
use detcd_io::store::leases::lease_key;

use super::Violation;
use super::backup::{Objects, finish, read_tables, violation};

/// How far the agreed time may be off, including whole seconds and round trips.
const SLACK_MILLIS: u64 = 3_000;

#[derive(Default)]
pub(crate) struct Acknowledged {
    /// When the put of each revision was sent and answered, in true time.
    pub(crate) puts: BTreeMap<i64, [u64; 2]>,
    /// Whether each lease exists, unless a request has left that open.
    pub(crate) leases: BTreeMap<i64, bool>,
}

/// One timeline at one moment.
pub(crate) struct TimelineView {
    archive: Archive,
    pub(crate) id: u64,
    pub(crate) catalog: Catalog,
}

impl TimelineView {
    /// The timeline with the newest segment.
    pub(crate) fn newest(objects: Objects) -> Result<Self, Violation> {
        let archive = Archive { storage: Arc::new(objects), cipher: None };
        let newest =
            finish(archive.timelines())?.into_iter().max_by_key(|(_, catalog)| catalog.finished().next_back().copied());
        let (id, catalog) = newest.ok_or_else(|| violation("nothing was uploaded".to_owned()))?;
        Ok(Self { archive, id, catalog })
    }

    /// The format of the last changes that a reader of format 1 sees. If it accepts them, none may be hidden from it.
    pub(crate) fn visible_format(&self) -> Result<u8, Violation> {
        let last = self.catalog.complete().rfind(|segment| !segment.is_snapshot()).expect("changes were uploaded");
        let visible = self.catalog.with_bases(last)[0];
        let object = finish(self.archive.storage.get(object_name(self.id, &visible.name(1))))?.expect("it is listed");
        match object["detcd-backup".len()] {
            1 if visible != *last => Err(violation("a reader of format 1 would restore stale data".to_owned())),
            format => Ok(format),
        }
    }

    pub(crate) fn oldest_revision(&self) -> Option<i64> {
        self.catalog.windows().first().map(|window| window.first.revision)
    }
}

impl Acknowledged {
    /// The states before this revision have expired, so it must have been written `retention` ago.
    pub(crate) fn check_expiry(&self, oldest: i64, retention: Duration) -> Result<(), Violation> {
        let age = self.puts.range(..=oldest).next_back().map(|(_, [sent, _])| wall_millis() - sent);
        match age.filter(|age| Duration::from_millis(age + SLACK_MILLIS) < retention) {
            Some(age) => Err(violation(format!("expired early: the oldest revision, {oldest}, is {age} ms old"))),
            None => Ok(()),
        }
    }

    /// Selects the times of the retained writes. Only if `may_warn` does a warning excuse a wrong result.
    pub(crate) fn check_times(&self, view: &TimelineView, may_warn: bool) -> Result<(), Violation> {
        let Some(window) = view.catalog.windows().pop() else { return Ok(()) };
        let mut retained =
            self.puts.range(window.first.revision..window.last.revision).map(|(_, [_, answered])| *answered);
        let start = retained.nth(1).unwrap_or(0) + SLACK_MILLIS;
        for millis in retained.filter(|millis| start < *millis).step_by(5) {
            let mut selection = match Selection::new(&view.catalog, millis) {
                Err(PlanError::TooOld { .. }) if may_warn => continue,
                result => result.map_err(|error| violation(format!("wrong time: {millis}: {error:?}")))?,
            };
            finish(refine(&view.archive, view.id, &view.catalog, &mut selection, millis))?;
            let Selection { plan, known_millis, is_disputed, .. } = selection;
            let is_too_new = self.puts.range(..=plan.revision).any(|(_, [sent, _])| millis + SLACK_MILLIS < *sent);
            let lacks =
                |by: u64| self.puts.range(plan.revision + 1..).any(|(_, [_, answered])| answered + SLACK_MILLIS < by);
            let is_wrong = is_too_new || lacks(known_millis) || lacks(millis - FAR_MILLIS);
            if is_wrong && !(may_warn && (is_disputed || FAR_MILLIS < millis - known_millis)) {
                let true_times = self.puts.get(&plan.revision);
                return Err(violation(format!(
                    "wrong time: {millis} selects revision {} of {true_times:?}, as of {known_millis}",
                    plan.revision
                )));
            }
        }
        Ok(())
    }

    /// Restores the latest state, which must have every acknowledged write.
    pub(crate) fn check_complete(&self, view: &TimelineView) -> Result<(), Violation> {
        let plan = view.catalog.plan(Target::Latest).map_err(|error| violation(format!("lost writes: {error:?}")))?;
        if let Some((revision, _)) = self.puts.range(plan.revision + 1..).next_back() {
            return Err(violation(format!(
                "lost writes: the archive ends at revision {} of {revision}",
                plan.revision
            )));
        }
        let replay = finish(Replay::open(view.archive.clone(), view.id, plan, History::Uncompacted))?;
        let leases = &finish(read_tables(&replay))?[&Bucket::Lease];
        match self.leases.iter().find(|(id, exists)| leases.contains_key(&lease_key(LeaseId(**id))) != **exists) {
            Some((id, _)) => Err(violation(format!("lost writes: the last change of lease {id}"))),
            None => Ok(()),
        }
    }
}
