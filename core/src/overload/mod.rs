//! Load shedding by waiting time.
//!
//! # The problem
//!
//! A member that gets more requests than it can serve builds a queue, until every request times out in it. But no etcd
//! client retries a rejection, so rejecting a request that would have finished in time is harm too.
//!
//! # The model
//!
//! A request can wait in three places, and each has its state machine:
//!
//! - [`backlog`]: unread in its connection, if the CPU is the limit.
//! - [`writes`]: for the `window` of proposals, if a disk, a link or apply is the limit.
//! - [`lists`]: for its next turn, if it is a large read.
//!
//! A burst and the start of a sustained overload look the same, so requests first wait for three quarters of their own
//! deadline. Once one has waited for longer, its connection is *shedding*: a standing queue helps no client, so
//! requests now wait for only a quarter. The shedding ends after a second without a rejection.
//!
//! The last two places serve connections in equal shares (`fair_queue`). [`pacing`] slows background work down instead.
//! [`watch_hold`] keeps writes waiting for the sake of watchers. Times are monotonic.

use core::net::SocketAddr;
use core::time::Duration;

mod allowance;
pub mod backlog;
mod burst;
mod connections;
mod fair_queue;
pub mod lists;
pub mod pacing;
mod pipeline;
mod probes;
mod starvation;
#[cfg(test)]
mod tests;
mod throughput;
pub mod watch_hold;
mod window;
pub mod writes;

/// The timeout of a request that has a longer one, or none. It bounds the latency under a sustained overload.
pub const TIMEOUT_MAX: Duration = Duration::from_mins(1);
/// A connection with no more waiting requests is not the cause of an overload.
const LIGHT_REQUESTS_MAX: usize = 16;
const SHORT_WAIT_MAX: Duration = Duration::from_millis(500);

/// Identifies a request. Within a connection, lower numbers are served first.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct RequestId {
    pub connection: SocketAddr,
    pub number: u64,
}

/// The longest wait in a queue, for a request with this timeout.
fn wait_max(timeout: Duration, is_shedding: bool) -> Duration {
    if is_shedding { timeout / 4 } else { timeout * 3 / 4 }
}

/// A short wait in a short queue is no overload. A request that it makes late just had little time left, and its caller
/// expects a response or a timeout.
fn shows_overload(waited: Duration, length: u64) -> bool {
    SHORT_WAIT_MAX < waited || (LIGHT_REQUESTS_MAX as u64) < length
}
