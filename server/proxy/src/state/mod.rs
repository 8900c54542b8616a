//! The proxy's state machines. They have no clock, RNG, hash order or I/O.
//!
//! The proxy has no copy of the auth store. Requests share a response only if their [`Caller`] is equal, and only if a
//! member authorized that caller after each of them arrived.

pub(crate) mod cache;
pub(crate) mod rounds;
pub(crate) mod watch;

use bytes::Bytes;

/// The request metadata that affects a member's response.
#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Caller {
    pub token: Option<Bytes>,
    pub requires_leader: bool,
}

impl Caller {
    fn bytes(&self) -> usize {
        self.token.as_ref().map_or(0, Bytes::len)
    }
}

/// Counts the events that invalidate cached ranges. Headers are not enough, because a cluster that was restored from a
/// backup can repeat its ID, term and revision with other data.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Epoch {
    /// Connections to members, counted before their first use. A restore restarts the members.
    pub connections: u64,
    /// Writes, counted before their response. A load balancer may hide the restart.
    pub writes: u64,
}

/// Memory limits, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Unsent responses of one watch stream. Beyond it, the stream's watchers pause, and later catch up from a member.
    pub stream_bytes: usize,
    /// Unsent responses of all watch streams. Beyond it, the stream that has been stalled longest ends.
    pub queued_bytes: usize,
    /// The state of all watchers. Beyond it, new ones are rejected.
    pub watcher_bytes: usize,
    /// The size at which a watch response is split, if the watcher allows that.
    pub fragment_bytes: usize,
    /// Cached ranges. Beyond it, the least recently used are evicted.
    pub cache_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            stream_bytes: 4 << 20,
            queued_bytes: 256 << 20,
            watcher_bytes: 1 << 30,
            fragment_bytes: 2 << 20,
            cache_bytes: 64 << 20,
        }
    }
}

/// The length of the gRPC message prefix: a compression flag and a 32-bit length.
pub const PREFIX_BYTES: usize = 5;

/// The prefix of an uncompressed message.
pub(crate) fn prefix(length: usize) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = u32::try_from(length).expect("members send at most 2 GiB per message").to_be_bytes();
    [0, a, b, c, d]
}
