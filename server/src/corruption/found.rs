//! Which members were found to hold other data, for those who watch.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use detcd_core::ids::MemberId;

use super::place::Place;

/// What is known of one member.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Finding {
    /// The revision at which it was found to differ; zero once it does not any more.
    pub revision: i64,
    /// Where the difference begins, once that was found.
    pub place: Option<Place>,
}

/// All members that were ever found to differ.
#[derive(Debug, Default)]
pub struct Found(Mutex<BTreeMap<MemberId, Finding>>);

impl Found {
    /// These, and no others, differ.
    pub(super) fn set(&self, members: &[MemberId], revision: i64) {
        let mut found = self.lock();
        for (_, finding) in found.iter_mut().filter(|(member, _)| !members.contains(member)) {
            *finding = Finding::default();
        }
        members.iter().for_each(|member| found.entry(*member).or_default().revision = revision);
    }

    /// The difference of this one begins here.
    pub(super) fn set_place(&self, member: MemberId, place: Place) {
        self.lock().entry(member).or_default().place = Some(place);
    }

    /// All of them.
    #[must_use]
    pub fn read(&self) -> BTreeMap<MemberId, Finding> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, Finding>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
