//! Reads the Raft snapshot metadata of a frozen store: its log position and its membership at that position.

use std::ops::Bound;

use detcd_core::ids::{Index, Term};
use detcd_core::raft::snapshot::Snapshot;
use detcd_core::raft::{Configuration, LogPosition};

use super::Store;
use super::backend::{Backend, Frozen, Slice, Visit};
use super::batch::Applied;
use super::buckets::{self, Bucket};
use crate::codec::member;
use crate::fault::Fault;

/// Reads the snapshot metadata of `store`.
///
/// # Errors
/// The store cannot be read or is corrupt.
pub fn read_metadata(store: &impl Frozen) -> Result<Snapshot, Fault> {
    let damaged = |cause: String| Fault::Store { action: "read", cause };
    let (mut mark, mut configuration, mut broken) = (LogPosition::ZERO, Configuration::default(), None);
    let whole = |bucket| Slice { bucket, start: Bound::Unbounded, end: Bound::Unbounded };
    store.scan(whole(Bucket::Meta), &mut |key, value| {
        let place = match key {
            buckets::APPLIED_INDEX => &mut mark.index.0,
            buckets::APPLIED_TERM => &mut mark.term.0,
            _ => return Visit::More,
        };
        match value.try_into() {
            Ok(bytes) => *place = u64::from_be_bytes(bytes),
            Err(_) => broken = Some(format!("{}: not eight bytes", key.escape_ascii())),
        }
        Visit::More
    })?;
    store.scan(whole(Bucket::Members), &mut |key, value| {
        match member::decode(value) {
            Ok(member) if member.is_learner => drop(configuration.learners.insert(member.id)),
            Ok(member) => drop(configuration.voters.insert(member.id)),
            Err(error) => broken = Some(format!("member {}: {error}", key.escape_ascii())),
        }
        Visit::More
    })?;
    match broken {
        Some(cause) => Err(damaged(cause)),
        None => Ok(Snapshot { mark: LogPosition::new(Index(mark.index.0), Term(mark.term.0)), configuration }),
    }
}

impl Applied {
    /// Describes the mismatch if this is not the expected snapshot position.
    pub(crate) fn differs_from(self, mark: LogPosition) -> Option<String> {
        let Self { index, term } = self;
        (LogPosition::new(index, term) != mark)
            .then(|| format!("the store ends at index {index} of term {term}, not at {mark}"))
    }
}

impl<B: Backend> Store<B> {
    /// Describes the mismatch if a store received from the leader is not the snapshot that its message announced.
    pub(crate) fn differs_from(&self, Snapshot { mark, configuration }: &Snapshot) -> Option<String> {
        let members = Configuration::of(&self.membership());
        let others = || format!("its members are {members}, the snapshot's {configuration}");
        self.applied().differs_from(*mark).or_else(|| (members != *configuration).then(others))
    }
}
