//! The peer transport's limits and their relationships. Each states what happens when it is reached.

use crate::memory::{Consumer, MemoryBudget, Shares};

/// Messages queued for one stream to a peer. When full, new messages are dropped and the peer is reported unreachable.
pub const STREAM_MESSAGES_MAX: usize = 4096;
/// Appends that one follower has not acknowledged. At the limit, the leader pauses appends to it. Raft counts them
/// before they are merged, so this is about the number of writes that a follower can receive and apply during one slow
/// sync. With etcd's 512, that follower's clients would wait for its disk at a few hundred writes per second.
pub const IN_FLIGHT_MESSAGES_MAX: u32 = STREAM_MESSAGES_MAX as u32;
/// Messages queued for POST to a peer that has no open stream. Overflow is handled as for a stream. Proposals get the
/// larger stream limit.
pub const PIPELINE_MESSAGES_MAX: usize = 64;
/// Concurrent POST requests to one peer. Further messages wait in the pipeline queue.
pub const PIPELINE_WORKERS: usize = 4;
/// Incoming messages queued for the driver. When full, the connections are not read.
pub const INBOX_MESSAGES_MAX: usize = 4096;
/// Snapshot chunks queued for the disk, each at most one socket read. When full, the connection is not read.
pub const SNAPSHOT_CHUNKS_MAX: usize = 8;
/// Senders that are not in the membership yet but need responses, which happens on a lagging member. At the limit, the
/// oldest is evicted.
pub const UNKNOWN_PEERS_MAX: usize = 8;
/// Concurrent peer connections. At the limit, new ones wait to be accepted.
pub const CONNECTIONS_MAX: usize = 1024;
/// Bytes of one message or frame from a peer. A larger one closes the connection.
///
/// etcd accepts 512 MiB but sends far less: entries of up to 1 MiB in total, or a single larger entry. That entry is
/// one client request, for which etcd recommends at most 10 MiB.
pub const FRAME_BYTES_MAX: usize = 64 << 20;
/// Entries per message. This covers etcd's 1 MiB batches, since each entry takes at least four bytes. More closes the
/// connection.
pub const FRAME_ENTRIES_MAX: usize = 1 << 18;
/// Bytes of the opaque context of a heartbeat or ReadIndex message; etcd uses eight. A larger one is malformed.
pub const CONTEXT_BYTES_MAX: usize = 64;
/// Bytes of a snapshot's encoded configuration, enough for thousands of members. A larger one is malformed.
pub const CONFIGURATION_BYTES_MAX: usize = 64 << 10;
/// The in-flight window that the largest share has without loans. Smaller shares borrow to approach it.
const IN_FLIGHT_BYTES_MAX: usize = 32 << 20;

const _: () = {
    assert!(PIPELINE_MESSAGES_MAX <= STREAM_MESSAGES_MAX);
    // Any value that can be replicated must fit in a snapshot frame.
    assert!(FRAME_BYTES_MAX < crate::store::row_stream::FRAME_BYTES_MAX);
};

/// The limits derived from the peers' share of the memory budget. A single message may exceed any of them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ByteLimits {
    /// Messages queued for the driver. When full, connections that carry entries are not read.
    pub inbox: usize,
    /// Entries that one follower has not acknowledged. At the limit, the leader pauses appends to it.
    pub in_flight: usize,
    /// The same if the peers may borrow. A follower acknowledges at most one window per fsync, so a small window limits
    /// the bandwidth of a slow disk. The queue of one follower that reads nothing still fits into the share.
    pub in_flight_with_loans: usize,
    /// Messages queued for one append stream: twice the in-flight window. When full, the message is dropped and the
    /// peer is reported unreachable.
    pub append_outbox: usize,
    /// The corresponding limit for the message stream and the pipeline. They carry forwarded proposals, which Raft does
    /// not retry, so the limit covers as many as clients may have pending.
    pub outbox: usize,
}

impl ByteLimits {
    /// The limits for a share of `share` bytes.
    #[must_use]
    pub fn of_share(share: usize) -> Self {
        let share = share.clamp(8, 1 << 30);
        let in_flight = share / 8;
        let in_flight_with_loans = (share / 4 * 3).min(IN_FLIGHT_BYTES_MAX).max(in_flight);
        Self { inbox: share / 4, in_flight, in_flight_with_loans, append_outbox: share / 4, outbox: share }
    }

    /// The in-flight window of a leader with these shares.
    #[must_use]
    pub fn window(shares: &Shares) -> usize {
        let limits = Self::of_share(shares.get(Consumer::Peers));
        if shares.allows_loans() { limits.in_flight_with_loans } else { limits.in_flight }
    }

    /// The limits of a member with this budget. Requests that borrow can hold four times their share. A forwarded
    /// proposal shares its payload with its request, so the larger outbox needs no loan of its own.
    #[must_use]
    pub fn of(memory: &MemoryBudget) -> Self {
        let limits = Self::of_share(memory.limit(Consumer::Peers));
        if memory.allows_loans(Consumer::Requests) { Self { outbox: 4 * limits.outbox, ..limits } } else { limits }
    }
}
