//! How long members wait for each other, as etcd's do.

use std::sync::OnceLock;
use std::time::Duration;

use detcd_server::config::PeerTimeouts;

/// For a connection to be made.
pub(super) const DIAL: Duration = Duration::from_secs(2);
/// Between two tries to open a stream, at least.
pub(super) const REDIAL: Duration = Duration::from_millis(100);
/// The longest backoff after a rejection.
pub(super) const REDIAL_MAX: Duration = Duration::from_secs(5);
/// Between two signs of life on a stream: enough for the least patient reader.
pub(super) const HEARTBEAT: Duration = Duration::from_millis(PeerTimeouts::LEAST.read.as_millis() as u64 / 3);
/// For the answer to a message that was posted.
pub(super) const POST: Duration = Duration::from_secs(10);
/// For the answer to a snapshot whose last byte was sent: its receiver writes and syncs all of it before it answers.
pub(super) const SNAPSHOT_ANSWER: Duration = Duration::from_secs(5 * 60);
/// For an answer of another member's services.
pub(super) const ANSWER: Duration = Duration::from_secs(5);
/// For another member to hash its keys.
pub(super) const HASH: Duration = Duration::from_secs(60);
/// For this member to have applied what was committed when it was asked about a lease, as in etcd.
pub(super) const LEASE: Duration = Duration::from_secs(1);
/// For what was gathered for a member that is removed.
pub(super) const LAST_FLUSH: Duration = Duration::from_secs(1);

/// They hold for every connection of the process.
static CONFIGURED: OnceLock<PeerTimeouts> = OnceLock::new();

/// Takes what the flags say, before the first connection.
pub(crate) fn configure(timeouts: PeerTimeouts) {
    CONFIGURED.set(timeouts).expect("a process is configured once");
}

/// For anything to arrive on a stream, or for more of a body.
pub(super) fn read() -> Duration {
    CONFIGURED.get().unwrap_or(&PeerTimeouts::LEAST).read
}

/// For a write to go on.
pub(super) fn write() -> Duration {
    CONFIGURED.get().unwrap_or(&PeerTimeouts::LEAST).write
}
