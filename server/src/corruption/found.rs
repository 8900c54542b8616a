//! Which members were found to hold other data, for those who watch.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use detcd_core::ids::MemberId;

/// The revision at which each was found to differ; zero once it does not any more.
#[derive(Debug, Default)]
pub struct Found(Mutex<BTreeMap<MemberId, i64>>);

impl Found {
    /// These, and no others, differ.
    pub(super) fn set(&self, members: &[MemberId], revision: i64) {
        let mut found = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        found.values_mut().for_each(|revision| *revision = 0);
        found.extend(members.iter().map(|member| (*member, revision)));
    }

    /// All that were ever found.
    #[must_use]
    pub fn read(&self) -> Vec<(MemberId, i64)> {
        let found = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        found.iter().map(|(member, revision)| (*member, *revision)).collect()
    }
}
