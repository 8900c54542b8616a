//! Decides when to trim the in-memory Raft log, and by how much: enough entries to be worth a Raft step, but not so
//! many that freeing them delays requests.

use detcd_core::ids::Index;

use crate::limits;

/// The next index to trim to, if a trim is due. At least `kept` entries remain behind `applied`.
pub(super) fn next(trimmed: Index, applied: Index, kept: u64) -> Option<Index> {
    let upto = Index(applied.0.saturating_sub(kept));
    let is_due = trimmed.plus(kept.clamp(1, limits::TRIM_ENTRIES_MOST)) <= upto;
    is_due.then(|| upto.min(trimmed.plus(limits::TRIM_STEP_MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_gather_before_they_go() {
        assert_eq!(
            [119, 120, 125].map(|applied| next(Index(100), Index(applied), 10)),
            [None, Some(Index(110)), Some(Index(115))]
        );
    }

    #[test]
    fn what_was_kept_for_a_member_goes_in_steps() {
        let applied = Index(limits::SHIPPING_ENTRIES_MAX);
        let steps = std::iter::successors(Some(Index(0)), |trimmed| next(*trimmed, applied, limits::CATCH_UP_ENTRIES));
        let steps: Vec<_> = steps.map(|upto| upto.0).collect();
        assert!(steps.is_sorted_by(|earlier, later| later - earlier <= limits::TRIM_STEP_MAX), "{steps:?}");
        assert!(applied.0 - steps[steps.len() - 1] < limits::CATCH_UP_ENTRIES + limits::TRIM_ENTRIES_MOST);
    }
}
