//! Every bound of the way between members, and how they relate. Full always has a defined answer, named beside each.

use crate::memory::{Consumer, MemoryBudget};

/// Messages waiting for one stream to a member. Full: what comes is dropped, and the member reported as unreachable.
pub const STREAM_MESSAGES_MAX: usize = 4096;
/// Messages waiting to be posted to a member that has opened no stream. Full: the same, but that proposals have as much room as on a stream.
pub const PIPELINE_MESSAGES_MAX: usize = 64;
/// Messages being posted to one member at once. The others wait in the queue above.
pub const PIPELINE_WORKERS: usize = 4;
/// Messages that have arrived and wait for the driver. Full: nothing more is read from the connections.
pub const ARRIVALS_MAX: usize = 4096;
/// Parts of a snapshot that wait for the disk, each no longer than what one read of a socket gives. Full: nothing more is read.
pub const SPOOL_PARTS_MAX: usize = 8;
/// Members that are not known yet and want answers; a member that is behind meets them. One more: the oldest goes.
pub const STRANGERS_MAX: usize = 8;
/// Connections of other members at once. Full: the next one waits to be taken.
pub const CONNECTIONS_MAX: usize = 1024;
/// Bytes of one message or frame from another member. Larger: the connection ends.
///
/// etcd takes 512 MiB. What it sends is far below: entries up to 1 MiB together, or one that is larger alone, and that is one client's request, of which etcd advises no more than 10 MiB.
pub const FRAME_BYTES_MAX: usize = 64 << 20;
/// Entries of one message: more than fit into etcd's 1 MiB, of which each takes at least four bytes. More: the connection ends.
pub const FRAME_ENTRIES_MAX: usize = 1 << 18;
/// Bytes of what is opaque in a heartbeat or a read; etcd's have eight. More: the message is malformed.
pub const CONTEXT_BYTES_MAX: usize = 64;
/// Bytes that tell the members of a configuration, some thousands of them. More: the message is malformed.
pub const CONFIGURATION_BYTES_MAX: usize = 64 << 10;

const _: () = {
    assert!(PIPELINE_MESSAGES_MAX <= STREAM_MESSAGES_MAX);
    // Whatever can be replicated fits in a snapshot.
    assert!(FRAME_BYTES_MAX < crate::store::row_stream::FRAME_BYTES_MAX);
};

/// The limits that follow from the peers' share of the memory budget. One message may exceed any of them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ByteLimits {
    /// Messages that wait for the driver. Full: connections that carry entries are not read.
    pub inbox: usize,
    /// Entries that one follower has not acknowledged. Full: the leader sends it no more.
    pub in_flight: usize,
    /// Messages that wait for one append stream: twice the in-flight window. Full: the message is dropped, and the member
    /// is reported as unreachable.
    pub append_outbox: usize,
    /// The same for the other stream and for posts. They carry forwarded proposals, which Raft does not retry, so there
    /// is room for as many as clients may have pending.
    pub outbox: usize,
}

impl ByteLimits {
    /// The limits for a share of `share` bytes.
    #[must_use]
    pub fn of_share(share: usize) -> Self {
        let share = share.clamp(8, 1 << 30);
        Self { inbox: share / 4, in_flight: share / 8, append_outbox: share / 4, outbox: share }
    }

    /// The limits of a member with this budget.
    #[must_use]
    pub fn of(memory: &MemoryBudget) -> Self {
        Self::of_share(memory.limit(Consumer::Peers))
    }
}
