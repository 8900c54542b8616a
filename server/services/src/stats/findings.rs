//! Records which members were found to be corrupt, for metrics.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use detcd_core::ids::MemberId;

/// The result of the corruption checks for one member.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Finding {
    /// The revision at which the member was found to differ; zero once it is consistent again.
    pub revision: i64,
    /// Where the member's data diverges, once that is known.
    pub divergence: Option<Divergence>,
}

/// The findings for every member that has ever been found to differ.
#[derive(Debug, Default)]
pub struct Findings(Mutex<BTreeMap<MemberId, Finding>>);

impl Findings {
    /// Marks exactly these members as differing at `revision`, and clears all others.
    pub(crate) fn set(&self, members: &[MemberId], revision: i64) {
        let mut findings = self.lock();
        for (_, finding) in findings.iter_mut().filter(|(member, _)| !members.contains(member)) {
            *finding = Finding::default();
        }
        members.iter().for_each(|member| findings.entry(*member).or_default().revision = revision);
    }

    /// Records where a member's data diverges.
    pub(crate) fn set_divergence(&self, member: MemberId, divergence: Divergence) {
        self.lock().entry(member).or_default().divergence = Some(divergence);
    }

    /// Returns a copy of all findings.
    #[must_use]
    pub fn read(&self) -> BTreeMap<MemberId, Finding> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, Finding>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Where two members' data starts to differ.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Divergence {
    /// At this revision, with the lowest and highest key that it changed.
    Revision(i64, [Bytes; 2]),
    /// At this revision or earlier; the history needed to narrow it down is compacted.
    AtOrBefore(i64),
}
