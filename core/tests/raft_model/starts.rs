//! The initial states of the models: an empty cluster, or one with a history such as those in the Raft paper's figures.

use std::collections::BTreeSet;

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::{Change, Config, Configuration, Entry, EntryKind, HardState, LogPosition, Restored};
use detcd_tests::disk::initial_state;

use super::invariants::payload_of;
use super::world::{ApplyMode, Bounds, Cluster, MessageFilter, Prelude, id_of};

/// Members with empty disks.
pub(crate) fn empty(members: usize, bounds: Bounds) -> Cluster {
    Cluster {
        config: config(),
        disks: vec![initial_state(voters(members)); members],
        bounds,
        prelude: Prelude::Started,
        filter: MessageFilter::All,
        apply_mode: ApplyMode::Immediate,
        partition: None,
        plan: Vec::new(),
        skips_barrier: false,
        applies_before_sync: false,
    }
}

/// A cluster in which the first member is the leader and its first entry is committed.
pub(crate) fn with_leader(members: usize, bounds: Bounds) -> Cluster {
    Cluster { prelude: Prelude::LeaderElected, ..empty(members, bounds) }
}

/// Two voters and a learner (member 3). The first member is the leader.
pub(crate) fn with_learner(bounds: Bounds) -> Cluster {
    let mut cluster = with_leader(3, bounds);
    let learners = BTreeSet::from([id_of(2)]);
    for restored in &mut cluster.disks {
        restored.configuration = Configuration { learners: learners.clone(), ..voters(2) };
    }
    cluster
}

/// A sole voter with a snapshot and no older log, and a new member with an empty configuration.
pub(crate) fn joining(bounds: Bounds) -> Cluster {
    let disks = vec![with_snapshot(voters(1)), initial_state(Configuration::default())];
    Cluster { disks, plan: vec![Change::AddVoter(id_of(1))], ..with_leader(1, bounds) }
}

/// Three voters. The last one lacks an entry that the others have only in a snapshot.
pub(crate) fn behind(bounds: Bounds) -> Cluster {
    let disks = vec![with_snapshot(voters(3)), with_snapshot(voters(3)), initial_state(voters(3))];
    Cluster { disks, ..empty(3, bounds) }
}

/// The first of three voters committed two removals that left it alone. The second has the entries, but does not know
/// that they are committed.
pub(crate) fn two_changes(bounds: Bounds) -> Cluster {
    let mut cluster = with_history(&[(1, Some(0), &[1]), (1, Some(0), &[1]), (1, Some(0), &[1])], bounds);
    for restored in &mut cluster.disks[..2] {
        for (index, removed) in [(2, 2), (3, 1)] {
            let payload = payload_of(Change::Remove(id_of(removed))).into();
            let (term, index) = (Term(1), Index(index));
            restored.entries.push(Entry { term, index, kind: EntryKind::ConfChange, payload });
        }
    }
    cluster.disks[0].hard_state.commit = Index(3);
    cluster
}

/// A disk whose log starts after entry 1.
fn with_snapshot(configuration: Configuration) -> Restored {
    let base = LogPosition::new(Index(1), Term(1));
    let hard_state = HardState { term: Term(1), vote: None, commit: base.index };
    Restored { hard_state, base, applied: base.index, ..initial_state(configuration) }
}

/// Logs like those in the paper's figure 7: one with a missing tail, and one with a conflicting tail.
pub(crate) fn figure_7(bounds: Bounds) -> Cluster {
    with_history(&[(4, Some(0), &[1, 1, 4]), (3, None, &[1, 2, 2, 3]), (4, None, &[1])], bounds)
}

/// Members with the given term, vote and log. A log is given as the terms of its entries.
fn with_history(history: &[(u64, Option<usize>, &[u64])], bounds: Bounds) -> Cluster {
    let disks = history.iter().map(|(term, vote, terms)| Restored {
        hard_state: HardState { term: Term(*term), vote: vote.map(id_of), commit: Index::ZERO },
        entries: log(terms),
        ..initial_state(voters(history.len()))
    });
    Cluster {
        config: config(),
        disks: disks.collect(),
        bounds,
        prelude: Prelude::Started,
        filter: MessageFilter::All,
        apply_mode: ApplyMode::Immediate,
        partition: None,
        plan: Vec::new(),
        skips_barrier: false,
        applies_before_sync: false,
    }
}

/// The cluster of the paper's figure 8 at (b): member 1 led term 2, and member 3 was elected in term 3 by itself and
/// member 2.
pub(crate) fn figure_8(bounds: Bounds) -> Cluster {
    let mut cluster = with_history(&[(3, None, &[1, 2]), (3, Some(2), &[1]), (3, Some(2), &[1, 3])], bounds);
    // One entry per message, so that an entry can be replicated without the next one.
    cluster.config.limits.append_bytes_max = 1;
    cluster
}

fn config() -> Config {
    Config { pre_vote: false, ..Config::new(MemberId(1)) }
}

fn voters(members: usize) -> Configuration {
    Configuration::of_voters((0..members).map(id_of))
}

fn log(terms: &[u64]) -> Vec<Entry> {
    let entry = |(index, &term)| Entry {
        term: Term(term),
        index: Index(index),
        kind: EntryKind::Normal,
        // Entries of different terms have different payloads.
        payload: Bytes::from(vec![b'a' + u8::try_from(term).unwrap()]),
    };
    (1..).zip(terms).map(entry).collect()
}
