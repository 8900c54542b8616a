//! Bounds oracle: queues and caches stay within their limits, even with a slow disk or a client that does not read.

pub mod raft_log;

use detcd_core::memory::Consumer;
use detcd_core::raft::Limits;
use detcd_io::limits;

use super::rows::{Change, Rows};
use super::{Invariant, Violation};
use crate::scenario::options::{CLIENT_TIMEOUT_MILLIS, Options};

/// Checks the high-water marks of a member's queues and caches.
///
/// # Errors
/// The first limit that was exceeded.
pub fn check(options: &Options, peaks: &HighWaterMarks, rows: &Rows) -> Result<(), Violation> {
    let limits = options.watch.limits;
    let (operations_max, bytes_max) = overlay_max(options, rows);
    let messages_max = (limits.outbox.messages + limits::WATCH_CONTROLS_MAX) as u64;
    check_limit("changes in the overlay", peaks.overlay_operations as u64, operations_max)?;
    check_limit("bytes in the overlay", peaks.overlay_bytes as u64, bytes_max)?;
    check_limit("bytes of cached recent revisions", peaks.recent_bytes as u64, limits.recent_bytes as u64)?;
    check_limit("bytes queued on one watch stream", peaks.outbox_bytes, limits.outbox.bytes as u64)?;
    check_limit("messages queued on one watch stream", peaks.outbox_messages, messages_max)?;
    check_limit("history rows read in one chunk", peaks.max_rows_per_read as u64, limits.chunk.rows as u64)?;
    check_limit("bytes of leaked reply budget", peaks.reply_bytes_held as u64, 0)?;
    // In a cluster, members retain extra entries for a peer that is receiving a snapshot. (Only single-member runs
    // measure this.)
    check_limit("entries retained behind the applied index", peaks.retained_entries, entries_max(options))
}

/// The limit is the retained entries, as many again that accumulate until the next trim, and one apply batch. In
/// addition, a restart reads the WAL from its newest snapshot record, and the next record waits for a store commit,
/// which may be slow.
fn entries_max(options: &Options) -> u64 {
    let retained = options.member.catch_up_entries;
    let batch = u64::from(Limits::DEFAULT.apply_entries_max);
    retained + retained.clamp(1, limits::TRIM_THRESHOLD_MAX) + batch + options.member.snapshot_entries + batch
}

fn check_limit(name: &str, actual: u64, max: u64) -> Result<(), Violation> {
    if actual <= max {
        return Ok(());
    }
    Err(Violation::new(Invariant::Bounds, format!("{actual} {name}, but the limit is {max}")))
}

/// Returns the overlay's operation and byte limits, each plus what one apply batch may add.
///
/// Normally each client has one request in flight, and a lease holder also has its lease's expiry. A full batch is
/// possible on a member that lags behind its peers, or if clients time out and send new requests while a slow disk
/// holds the old ones.
fn overlay_max(options: &Options, rows: &Rows) -> (u64, u64) {
    let is_one_request_per_client =
        options.cluster.slot_count() == 1 && CLIENT_TIMEOUT_MILLIS <= options.load.timeout_millis;
    let requests = if is_one_request_per_client {
        options.load.clients + 2 * options.load.lease_clients + 2
    } else {
        limits::APPLY_COMMANDS_PER_STEP as u64
    };
    let changes = rows.changes.values().map(Vec::len).max().unwrap_or(0) as u64;
    let bytes = rows.changes.values().map(|changes| changes.iter().map(change_bytes).sum()).max().unwrap_or(0);
    // A change writes a row and possibly a lease attachment. A command without changes writes a few rows to other
    // buckets.
    let operations = requests * (2 * changes + 4);
    let overlay = options.member.overlay_max;
    // The overlay also holds one batch of compaction deletes and the finished-compaction marker.
    let sweep_operations = if options.compacts() { options.member.steps.sweep_rows + 1 } else { 0 };
    (overlay.operations as u64 + operations + sweep_operations, overlay.bytes as u64 + requests * bytes)
}

fn change_bytes(change: &Change) -> u64 {
    match change {
        Change::Put(kv) => (kv.key.len() + kv.value.len()) as u64,
        Change::Delete(key) => key.len() as u64,
    }
}

/// Peak values across all incarnations of the member.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct HighWaterMarks {
    /// Changes that are applied but not yet durable.
    pub overlay_operations: usize,
    /// The size of those changes.
    pub overlay_bytes: usize,
    /// Bytes of recent revisions cached for watchers.
    pub recent_bytes: usize,
    /// Bytes queued on one watch stream, not counting a lone message.
    pub outbox_bytes: u64,
    /// Messages queued on one watch stream, excluding responses to requests.
    pub outbox_messages: u64,
    /// MVCC history rows fetched in a single read.
    pub max_rows_per_read: usize,
    /// Applied entries that the Raft log still retained.
    pub retained_entries: u64,
    /// Bytes of the reply budget still held at the last sample. This is not a peak.
    pub reply_bytes_held: usize,
    /// A consumer that exceeded its share of the memory budget, and the bytes that it held.
    pub over_budget: Option<(Consumer, usize)>,
}
