//! Decides when to trim the in-memory Raft log, and by how much: enough entries to be worth a Raft step, but not so
//! many that freeing them delays requests.

use detcd_core::ids::Index;

use crate::limits;

/// The next index to trim to, if a trim is due. At least `retained` entries remain behind `applied`.
pub(super) fn next_trim_index(trimmed: Index, applied: Index, retained: u64) -> Option<Index> {
    let upto = Index(applied.0.saturating_sub(retained));
    let is_due = trimmed.plus(retained.clamp(1, limits::TRIM_THRESHOLD_MAX)) <= upto;
    is_due.then(|| upto.min(trimmed.plus(limits::TRIM_STEP_MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_trimmed_in_batches() {
        assert_eq!(
            [119, 120, 125].map(|applied| next_trim_index(Index(100), Index(applied), 10)),
            [None, Some(Index(110)), Some(Index(115))]
        );
    }

    #[test]
    fn entries_retained_for_snapshot_are_trimmed_in_steps() {
        let applied = Index(limits::SNAPSHOT_RETAINED_ENTRIES_MAX);
        let steps = std::iter::successors(Some(Index(0)), |trimmed| {
            next_trim_index(*trimmed, applied, limits::CATCH_UP_ENTRIES)
        });
        let steps: Vec<_> = steps.map(|upto| upto.0).collect();
        assert!(steps.is_sorted_by(|earlier, later| later - earlier <= limits::TRIM_STEP_MAX), "{steps:?}");
        assert!(applied.0 - steps[steps.len() - 1] < limits::CATCH_UP_ENTRIES + limits::TRIM_THRESHOLD_MAX);
    }
}
