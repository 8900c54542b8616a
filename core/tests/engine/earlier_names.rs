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

/// Paths that rustdoc hides, so that `raft_api.sh` cannot check them.
#[expect(unused_imports, reason = "the paths only have to resolve")]
mod hidden_paths {
    use detcd_core::raft::config::{Config, Delay, Limits, Ticks};
    use detcd_core::raft::configuration::{Change, Configuration};
    use detcd_core::raft::durable::{DeferredMessage, DurableState, TermAndVote};
    use detcd_core::raft::effect::{Effect, Effects, Ignored, LogLost, Received, Refusal, Sync, Write};
    use detcd_core::raft::entry::{ContiguousEntries, Entry, EntryKind, HardState, LogPosition, NotContiguous};
    use detcd_core::raft::evicted::{EntryRange, EvictedEntries};
    use detcd_core::raft::input::{Input, Timer};
    use detcd_core::raft::message::{Cause, Message, Proposal};
    use detcd_core::raft::quorum::{VoteReply, VoteResult, Votes, majority, reached};
    use detcd_core::raft::read::{PendingReads, ReadOrigin};
    use detcd_core::raft::restored::{Malformed, Restored};
    use detcd_core::raft::snapshot::Snapshot;
    use detcd_core::raft::transfer::Transfer;
}
