//! The leader's replication progress and flow control for one follower.
//!
//! A follower starts in the *probe* state: one append at a time, until the point where the logs match is found. It then
//! moves to *stream*: appends are pipelined, up to a window of messages and bytes. If it needs compacted entries, it
//! waits for a *snapshot*. Invariant: `matched < next`.

use alloc::collections::VecDeque;

use super::config::Limits;
use crate::ids::Index;

/// A follower's state, as tracked by the leader.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Progress {
    /// The last index known to be durable on the follower and to match the leader's log.
    pub matched: Index,
    /// The next index to send.
    pub next: Index,
    /// How entries are sent.
    pub flow: ProgressState,
    /// Whether the follower has responded since the last quorum check. See [`Self::recent_active`].
    pub heard: bool,
    /// The highest commit index sent to the follower. See [`Self::sent_commit`].
    pub told: Index,
    /// The highest read token that the follower has acknowledged. See [`Self::acknowledged_read`].
    pub proved: u64,
}

/// How entries are sent to a follower.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum ProgressState {
    /// Searching for the point where the logs match.
    Probe(ProbeState),
    /// Appends are pipelined. Holds the unacknowledged ones.
    Stream(Inflights),
    /// The follower needs compacted entries. It gets a snapshot, and no appends until that has arrived.
    Snapshot(SnapshotState),
}

/// The state of a follower's snapshot.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum SnapshotState {
    /// The snapshot is being created.
    Asked,
    /// The snapshot at this index is in flight.
    Sent(Index),
}

/// Whether a probe may be sent.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum ProbeState {
    /// A probe may be sent.
    Ready,
    /// A probe is in flight. Its response, or the next heartbeat response, allows another.
    Waiting,
}

/// The window of unacknowledged appends.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Inflights {
    messages: VecDeque<InFlight>,
    bytes: u64,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct InFlight {
    upto: Index,
    bytes: u64,
}

impl Progress {
    /// A follower about which nothing is known. Probing starts at the end of the leader's log.
    #[must_use]
    #[doc(hidden)]
    pub const fn new(next: Index) -> Self {
        Self {
            matched: Index::ZERO,
            next,
            flow: ProgressState::Probe(ProbeState::Ready),
            heard: false,
            told: Index::ZERO,
            proved: 0,
        }
    }

    /// A member added while the leader's log ends at `last`. It counts as recently active, so it can get a snapshot at
    /// once.
    #[must_use]
    #[doc(hidden)]
    pub fn joined(last: Index) -> Self {
        Self { heard: true, ..Self::new(last.max(Index(1))) }
    }

    /// Whether the follower has responded since the last quorum check.
    #[must_use]
    pub const fn recent_active(&self) -> bool {
        self.heard
    }

    /// The highest commit index sent to the follower.
    #[must_use]
    pub const fn sent_commit(&self) -> Index {
        self.told
    }

    /// The highest read token that the follower has acknowledged.
    #[must_use]
    pub const fn acknowledged_read(&self) -> u64 {
        self.proved
    }

    /// Whether appends must wait for a response.
    #[must_use]
    pub fn is_paused(&self, limits: &Limits) -> bool {
        match &self.flow {
            ProgressState::Probe(probe) => *probe == ProbeState::Waiting,
            ProgressState::Stream(window) => window.is_full(limits),
            ProgressState::Snapshot(_) => true,
        }
    }

    /// Whether further *entries* must wait. A probe may always carry entries.
    #[must_use]
    pub fn is_full(&self, limits: &Limits) -> bool {
        match &self.flow {
            ProgressState::Probe(_) => false,
            ProgressState::Stream(window) => window.is_full(limits),
            ProgressState::Snapshot(_) => true,
        }
    }

    /// Records an append with entries up to `upto` (`next - 1` if it was empty) and this commit index.
    #[doc(hidden)]
    pub fn on_sent(&mut self, upto: Index, bytes: u64, commit: Index) {
        assert!(self.next.0 <= upto.0 + 1);
        self.told = self.told.max(commit);
        if upto < self.next {
            return;
        }
        match &mut self.flow {
            ProgressState::Probe(probe) => *probe = ProbeState::Waiting,
            ProgressState::Stream(window) => {
                window.push(InFlight { upto, bytes });
                self.next = upto.next();
            }
            ProgressState::Snapshot(_) => unreachable!("no appends are sent while a snapshot is pending"),
        }
    }

    /// Records that the follower has everything up to `index`; the leader's log starts after `base`. Returns whether
    /// the progress changed. An unchanged index still ends a probe. The snapshot state ends once the follower reaches
    /// `base`, by whatever means.
    #[doc(hidden)]
    pub fn on_accepted(&mut self, index: Index, base: Index) -> bool {
        let is_progress =
            self.matched < index || (self.matched == index && matches!(self.flow, ProgressState::Probe(_)));
        if !is_progress {
            return false;
        }
        self.matched = index;
        match &mut self.flow {
            ProgressState::Probe(_) => {
                self.next = index.next();
                self.flow = ProgressState::Stream(Inflights::default());
            }
            ProgressState::Stream(window) => {
                window.free(index);
                self.next = self.next.max(index.next());
            }
            ProgressState::Snapshot(_) => {
                self.next = index.next();
                if base <= index {
                    self.flow = ProgressState::Stream(Inflights::default());
                }
            }
        }
        true
    }

    /// Records that the follower rejected an append after `index`, and that the logs may match at `hint`. Returns
    /// `false` for a stale rejection.
    #[doc(hidden)]
    pub fn on_rejected(&mut self, index: Index, hint: Index) -> bool {
        match &self.flow {
            ProgressState::Stream(_) => {
                if index <= self.matched {
                    return false;
                }
                self.become_probe();
            }
            ProgressState::Probe(_) => {
                if index.0 != self.next.0 - 1 {
                    return false;
                }
                self.next = index.min(hint.next()).max(self.matched.next());
                self.told = self.told.min(Index(self.next.0 - 1));
                self.flow = ProgressState::Probe(ProbeState::Ready);
            }
            ProgressState::Snapshot(_) => return false,
        }
        true
    }

    /// Records a heartbeat response. An outstanding probe may have been lost, so another one is allowed.
    #[doc(hidden)]
    pub fn on_heartbeat_answered(&mut self) {
        self.heard = true;
        if let ProgressState::Probe(probe) = &mut self.flow {
            *probe = ProbeState::Ready;
        }
    }

    /// Records that a message to the follower was lost.
    #[doc(hidden)]
    pub fn on_unreachable(&mut self) {
        if matches!(self.flow, ProgressState::Stream(_)) {
            self.become_probe();
        }
    }

    /// Records that the follower needs compacted entries. Returns whether it gets a snapshot, which requires it to be
    /// recently active. Otherwise appends pause until it responds.
    #[doc(hidden)]
    pub fn on_entries_gone(&mut self) -> bool {
        self.next = self.matched.next();
        self.flow = if self.heard {
            ProgressState::Snapshot(SnapshotState::Asked)
        } else {
            ProgressState::Probe(ProbeState::Waiting)
        };
        self.heard
    }

    /// The snapshot was delivered. Replication resumes after it once the follower responds.
    #[doc(hidden)]
    pub fn on_snapshot_received(&mut self) {
        let ProgressState::Snapshot(SnapshotState::Sent(index)) = self.flow else {
            unreachable!("a snapshot was sent")
        };
        self.next = self.matched.max(index).next();
        self.flow = ProgressState::Probe(ProbeState::Waiting);
    }

    /// The snapshot could not be created or delivered. Another one follows once the follower responds.
    #[doc(hidden)]
    pub fn on_snapshot_failed(&mut self) {
        assert!(matches!(self.flow, ProgressState::Snapshot(_)));
        self.next = self.matched.next();
        self.flow = ProgressState::Probe(ProbeState::Waiting);
    }

    fn become_probe(&mut self) {
        self.next = self.matched.next();
        self.told = self.told.min(self.matched);
        self.flow = ProgressState::Probe(ProbeState::Ready);
    }
}

impl Inflights {
    /// Whether the next message must wait. An empty window accepts a message of any size.
    #[must_use]
    pub fn is_full(&self, limits: &Limits) -> bool {
        limits.in_flight_messages_max as usize <= self.messages.len() || limits.in_flight_bytes_max <= self.bytes
    }

    fn push(&mut self, message: InFlight) {
        assert!(self.messages.back().is_none_or(|newest| newest.upto < message.upto));
        self.bytes += message.bytes;
        self.messages.push_back(message);
    }

    fn free(&mut self, upto: Index) {
        while let Some(oldest) = self.messages.front().filter(|oldest| oldest.upto <= upto) {
            self.bytes -= oldest.bytes;
            self.messages.pop_front();
        }
    }
}

/// Deprecated alias of [`ProgressState`].
#[doc(hidden)]
#[deprecated = "renamed to `ProgressState`"]
pub type Flow = ProgressState;
/// Deprecated alias of [`SnapshotState`].
#[doc(hidden)]
#[deprecated = "renamed to `SnapshotState`"]
pub type Shipment = SnapshotState;
/// Deprecated alias of [`ProbeState`].
#[doc(hidden)]
#[deprecated = "renamed to `ProbeState`"]
pub type Probe = ProbeState;
/// Deprecated alias of [`Inflights`].
#[doc(hidden)]
#[deprecated = "renamed to `Inflights`"]
pub type Window = Inflights;
