//! Bounds oracle: queues and caches stay within their limits, even with a slow disk or a client that does not read.

pub mod raft_log;

use detcd_core::raft::Limits;
use detcd_io::limits;

use super::rows::{Change, Rows};
use super::{Promise, Violation};
use crate::gauges::Fullest;
use crate::options::{Options, PATIENCE_MILLIS};

/// Checks the high-water marks of a member's queues and caches.
///
/// # Errors
/// The first limit that was exceeded.
pub fn check(options: &Options, fullest: &Fullest, rows: &Rows) -> Result<(), Violation> {
    let limits = options.watch.limits;
    let (operations_max, bytes_max) = overlay_max(options, rows);
    let messages_max = (limits.outbox.messages + limits::WATCH_CONTROLS_MAX) as u64;
    within("changes in the overlay", fullest.overlay_operations as u64, operations_max)?;
    within("bytes in the overlay", fullest.overlay_bytes as u64, bytes_max)?;
    within("bytes of recent revisions", fullest.recent_bytes as u64, limits.recent_bytes as u64)?;
    within("bytes for one watch stream", fullest.outbox_bytes, limits.outbox.bytes as u64)?;
    within("messages for one watch stream", fullest.outbox_messages, messages_max)?;
    within("rows of the history at once", fullest.rows_at_once as u64, limits.chunk.rows as u64)?;
    within("bytes of replies that nobody waits for", fullest.reply_bytes_left as u64, 0)?;
    // In a cluster, members retain extra entries for a peer that is receiving a snapshot. (Only single-member runs
    // measure this.)
    within("entries behind the applied one", fullest.entries_kept, entries_max(options))
}

/// The limit is the retained entries, as many again that accumulate until the next trim, and one apply batch. In
/// addition, a restart reads the WAL from its newest snapshot record, and the next record waits for a store commit,
/// which may be slow.
fn entries_max(options: &Options) -> u64 {
    let (kept, batch) = (options.member.catch_up_entries, u64::from(Limits::DEFAULT.apply_entries_max));
    kept + kept.clamp(1, limits::TRIM_ENTRIES_MOST) + batch + options.member.snapshot_entries + batch
}

fn within(what: &str, found: u64, max: u64) -> Result<(), Violation> {
    if found <= max {
        return Ok(());
    }
    Err(Violation::new(Promise::Bounds, format!("{found} {what}, and no more than {max} may be there")))
}

/// Returns the overlay's operation and byte limits, each plus what one apply batch may add.
///
/// Normally each client has one request in flight, and a lease holder also has its lease's expiry. A full batch is
/// possible on a member that lags behind its peers, or if clients time out and send new requests while a slow disk
/// holds the old ones.
fn overlay_max(options: &Options, rows: &Rows) -> (u64, u64) {
    let has_one_each = options.cluster.places() == 1 && PATIENCE_MILLIS <= options.load.patience_millis;
    let requests = if has_one_each {
        options.load.clients + 2 * options.load.holders + 2
    } else {
        limits::APPLY_COMMANDS_PER_TURN as u64
    };
    let changes = rows.changes.values().map(Vec::len).max().unwrap_or(0) as u64;
    let bytes = rows.changes.values().map(|changes| changes.iter().map(bytes_of).sum()).max().unwrap_or(0);
    // A change writes a row and possibly a lease attachment. A command without changes writes a few rows to other
    // buckets.
    let operations = requests * (2 * changes + 4);
    let overlay = options.member.overlay_max;
    // The overlay also holds one batch of compaction deletes and the finished-compaction marker.
    let swept = if options.compacts() { options.member.steps.sweep_rows + 1 } else { 0 };
    (overlay.operations as u64 + operations + swept, overlay.bytes as u64 + requests * bytes)
}

fn bytes_of(change: &Change) -> u64 {
    match change {
        Change::Put(kv) => (kv.key.len() + kv.value.len()) as u64,
        Change::Delete(key) => key.len() as u64,
    }
}
