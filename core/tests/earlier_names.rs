//! Checks that the Raft API names of earlier releases still resolve to the current types.
#![expect(deprecated, reason = "these tests cover the deprecated aliases")]

use std::any::TypeId;

use detcd_core::ids::{Index, Term};
use detcd_core::raft::{self, LogPosition, Mark, configuration, durable, entry, progress, quorum, read, role};

#[test]
fn deprecated_raft_aliases_resolve_to_current_types() {
    assert_eq!(Mark::new(Index(3), Term(2)), LogPosition { index: Index(3), term: Term(2) });
    let _ = raft::gather;
    for (alias, current) in [
        (TypeId::of::<raft::member::Configuration>(), TypeId::of::<configuration::Configuration>()),
        (TypeId::of::<entry::Run>(), TypeId::of::<entry::ContiguousEntries>()),
        (TypeId::of::<entry::Broken>(), TypeId::of::<entry::NotContiguous>()),
        (TypeId::of::<quorum::Answer>(), TypeId::of::<quorum::VoteReply>()),
        (TypeId::of::<quorum::Verdict>(), TypeId::of::<quorum::VoteResult>()),
        (TypeId::of::<read::Reads>(), TypeId::of::<read::PendingReads>()),
        (TypeId::of::<read::Reader>(), TypeId::of::<read::ReadOrigin>()),
        (TypeId::of::<progress::Flow>(), TypeId::of::<progress::ProgressState>()),
        (TypeId::of::<progress::Shipment>(), TypeId::of::<progress::SnapshotState>()),
        (TypeId::of::<progress::Probe>(), TypeId::of::<progress::ProbeState>()),
        (TypeId::of::<progress::Window>(), TypeId::of::<progress::Inflights>()),
        (TypeId::of::<durable::Durable>(), TypeId::of::<durable::DurableState>()),
        (TypeId::of::<durable::Ballot>(), TypeId::of::<durable::TermAndVote>()),
        (TypeId::of::<durable::Promise>(), TypeId::of::<durable::DeferredMessage>()),
        (TypeId::of::<role::Lease>(), TypeId::of::<role::LeaderLease>()),
    ] {
        assert_eq!(alias, current);
    }
}
