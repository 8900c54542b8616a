//! The backup archive's part of a ranking of survivors: its row in the table, and its verdict.
//!
//! `deploy/recover.sh` reads the name and the place of the row, and the verdict up to its first period.

use detcd_core::backup::standing::{Standing, TimelineEnd};
use detcd_core::membership::auto_cluster::recovery::Survivor;
use detcd_core::raft::LogPosition;

/// The name of the archive's row. No pod can have it.
pub(super) const ROW_NAME: &str = "(backup)";

const COMPARE: &str = "Restore it into a scratch directory, and check whether it has writes that you need";

/// What is known of the backup archive.
#[derive(Clone, Debug)]
pub struct ArchiveReport {
    /// The timeline to which the survivors were backed up.
    pub timeline: Option<u64>,
    /// The error says why the archive has not been read.
    pub ends: Result<Vec<TimelineEnd>, String>,
}

impl ArchiveReport {
    fn standing(&self, survivor: &Survivor) -> Result<Standing, &str> {
        let last = LogPosition::new(survivor.index, survivor.term);
        Ok(Standing::of(self.ends.as_ref().map_err(String::as_str)?, self.timeline, last))
    }

    /// The end of the survivors' timeline. The positions of other timelines cannot be compared with theirs.
    pub(super) fn own_end(&self) -> Option<&TimelineEnd> {
        self.ends.as_ref().ok()?.iter().find(|end| Some(end.timeline) == self.timeline)
    }

    pub(super) fn is_ahead_of(&self, survivor: &Survivor) -> bool {
        self.own_end().is_some_and(|end| survivor.index < end.position.index)
    }

    /// Compares the archive with the best survivor, which has this name.
    pub(super) fn verdict(&self, name: &str, best: &Survivor) -> String {
        let describe = |end: TimelineEnd| {
            format!("Timeline {:016x} ends with entry {}, revision {}", end.timeline, end.position.index, end.revision)
        };
        let restore = |end: TimelineEnd| format!("detcdutl backup restore URL --timeline {:016x}", end.timeline);
        match self.standing(best) {
            Err(cause) => format!("Backup: not read. {}", cause.replace('\n', " ")),
            Ok(Standing::Empty) => "Backup: not ahead. The archive has no restore point.".to_owned(),
            Ok(Standing::NotAhead(end)) => format!("Backup: not ahead. {}, which {name} has.", describe(end)),
            Ok(Standing::Ahead(end)) => format!(
                "Backup: ahead. {}, which {name} lacks.\nTo keep its writes, restore it instead of forcing: {}",
                describe(end),
                restore(end)
            ),
            Ok(Standing::LaterTerm(end)) => format!(
                "Backup: possibly ahead. {}. A later leader may have replaced the last entries of {name}.\n\
                 {COMPARE}: {}",
                describe(end),
                restore(end)
            ),
            Ok(Standing::OtherTimeline(end)) => format!(
                "Backup: possibly ahead. {}. It is the newest one, and is not known to have the history of {name}.\n\
                 {COMPARE}: {}",
                describe(end),
                restore(end)
            ),
            Ok(Standing::Missing(timeline)) => format!(
                "Backup: possibly ahead. The archive has no restore point, although {name} was backed up to timeline \
                 {timeline:016x}.\nCheck the URL, and that the archive's volume is mounted."
            ),
        }
    }
}
