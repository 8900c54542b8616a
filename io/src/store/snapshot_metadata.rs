//! Reads the Raft snapshot metadata of a frozen store: its log position and its membership at that position.

use detcd_core::ids::{Index, Term};
use detcd_core::raft::snapshot::Snapshot;
use detcd_core::raft::{Configuration, LogPosition};

use super::Store;
use super::backend::{Backend, Frozen, ScanRange, Visit};
use super::batch::Applied;
use super::buckets::{self, Bucket};
use crate::codec::member;
use crate::fault::Fault;

/// Reads the snapshot metadata of `store`.
///
/// # Errors
/// The store cannot be read or is corrupt.
pub fn read_metadata(store: &impl Frozen) -> Result<Snapshot, Fault> {
    let mut position = LogPosition::ZERO;
    let mut configuration = Configuration::default();
    let mut failure = None;
    store.scan(ScanRange::all(Bucket::Meta), &mut |key, value| {
        let field = match key {
            buckets::APPLIED_INDEX => &mut position.index.0,
            buckets::APPLIED_TERM => &mut position.term.0,
            _ => return Visit::Continue,
        };
        match value.try_into() {
            Ok(bytes) => *field = u64::from_be_bytes(bytes),
            Err(_) => failure = Some(format!("{}: not eight bytes", key.escape_ascii())),
        }
        Visit::Continue
    })?;
    store.scan(ScanRange::all(Bucket::Members), &mut |key, value| {
        match member::decode(value) {
            Ok(member) if member.is_learner => drop(configuration.learners.insert(member.id)),
            Ok(member) => drop(configuration.voters.insert(member.id)),
            Err(error) => failure = Some(format!("member {}: {error}", key.escape_ascii())),
        }
        Visit::Continue
    })?;
    match failure {
        Some(cause) => Err(Fault::store_corrupt(cause)),
        None => Ok(Snapshot { mark: LogPosition::new(Index(position.index.0), Term(position.term.0)), configuration }),
    }
}

impl Applied {
    /// Describes the mismatch if this is not the expected snapshot position.
    pub(crate) fn snapshot_mismatch(self, position: LogPosition) -> Option<String> {
        let Self { index, term } = self;
        (LogPosition::new(index, term) != position)
            .then(|| format!("the store ends at index {index} of term {term}, not at {position}"))
    }
}

impl<B: Backend> Store<B> {
    /// Describes the mismatch if a store received from the leader is not the snapshot that its message announced.
    pub(crate) fn snapshot_mismatch(&self, Snapshot { mark, configuration }: &Snapshot) -> Option<String> {
        let members = Configuration::of(&self.membership());
        let describe_members = || format!("its members are {members}, but the snapshot has {configuration}");
        self.applied().snapshot_mismatch(*mark).or_else(|| (members != *configuration).then(describe_members))
    }
}
