//! The member's queue sizes and work limits, and their relationships. Each states what happens when it is reached.
//!
//! Limits in bytes that scale with the machine are shares of the [memory budget](crate::memory).

/// Requests queued for the driver. Linearizable reads have a queue of their own, of the same length. When full, senders
/// wait.
pub const QUEUED_REQUESTS_MAX: usize = 4096;
/// Requests that the driver processes before it executes their effects.
pub const REQUESTS_PER_STEP: usize = 1024;
/// Lessor requests and lease renewals, which must not wait behind other requests. When full, the lessor retries and
/// renewals wait.
pub const URGENT_REQUESTS_MAX: usize = 4096;
/// Unapplied committed entries above which even urgent requests are rejected, as in etcd.
pub const UNAPPLIED_URGENT_MAX: u64 = 10_000;
/// Unanswered ReadIndex requests whose response is still accepted. At the limit, the oldest is abandoned.
pub const READ_INDEX_RETRIES_MAX: usize = 16;
/// Reads batched for the next ReadIndex request. Further reads get `too many requests`.
pub const BATCHED_READS_MAX: usize = 65_536;
/// Lease revocations and checkpoints in flight. At the limit, the lessor proposes no more.
pub const LESSOR_IN_FLIGHT_MAX: usize = 3_000;
/// Checkpoints, of up to 1000 leases each, that a leader writes before it shuts down. Any remaining leases get their
/// full TTL again.
pub const SHUTDOWN_CHECKPOINTS_MAX: usize = 100;
/// Those checkpoints that are in flight together. Applying more at once would delay heartbeats.
pub const SHUTDOWN_CHECKPOINTS_IN_FLIGHT_MAX: usize = 16;
/// Queued completions from the WAL writer or the committer. When full, the sender waits.
pub const COMPLETIONS_MAX: usize = 64;
/// Batches queued for the WAL writer, enough for a sync of 5 s. While the driver holds a batch back, it accepts no new
/// proposals, unless the quorum commits without this member. The Raft log's memory share limits their bytes.
pub const WAL_BATCHES_MAX: usize = 256;
/// Commit index updates that wait to piggyback on a synced write. At the limit, they are written on their own.
pub const LAZY_WRITES_MAX: usize = 64;
/// Unapplied committed entries above which the driver rejects proposals, as in etcd.
pub const UNAPPLIED_MAX: u64 = 5_000;
/// Unapplied committed entries above which a leader defers forwarded proposals. Its own clients get the remainder.
pub const UNAPPLIED_FORWARDED_MAX: u64 = 4_000;
/// Commands applied between two polls of timers and messages.
pub const APPLY_COMMANDS_PER_STEP: usize = 512;
/// Keys that one command may touch between two polls of timers and messages.
pub const APPLY_KEYS_PER_STEP: usize = 4_096;
/// Bytes of row data that are applied but not yet durable. At the limit, apply waits for the committer.
pub const OVERLAY_BYTES_MAX: usize = 64 << 20;
/// Changes that are applied but not yet durable. At the limit, apply waits for the committer.
pub const OVERLAY_OPERATIONS_MAX: usize = 100_000;
/// The default number of applied entries kept in memory for slow followers (etcd's catch-up entries).
pub const CATCH_UP_ENTRIES: u64 = 5_000;
/// Entries retained while a follower is sent a snapshot. Older ones are trimmed, and the follower may need another
/// snapshot.
pub const SNAPSHOT_RETAINED_ENTRIES_MAX: u64 = 500_000;
/// The most surplus entries that accumulate before a trim, regardless of how many are retained.
pub const TRIM_THRESHOLD_MAX: u64 = CATCH_UP_ENTRIES;
/// Entries trimmed after one apply batch, which is much smaller. The rest are trimmed after later batches.
pub const TRIM_STEP_MAX: u64 = 2 * TRIM_THRESHOLD_MAX;
/// Simple tokens in memory. At the limit, the least recently used half is evicted, and their clients reauthenticate.
pub const TOKENS_MAX: usize = 1 << 19;
/// Passwords queued for hashing or comparison. Further requests get `too many requests`.
pub const PASSWORDS_WAITING_MAX: usize = 4_096;
/// Cached results of password checks. At the limit, entries that were not used recently are evicted.
pub const PASSWORD_CACHE_MAX: usize = 8_192;
/// Keys that a read scans between two yields.
pub const READ_KEYS_PER_STEP: usize = 1_000;
/// Bytes of recent revisions cached for watchers. The oldest are evicted, and watchers that need them read the store.
pub const WATCH_RECENT_BYTES_MAX: usize = 32 << 20;
/// Revisions delivered to watchers between two polls of watch requests. On a busy CPU, apply can run several steps for
/// each of the fan-out's.
pub const WATCH_REVISIONS_PER_STEP: usize = 8 * APPLY_COMMANDS_PER_STEP;
/// Deliveries of one revision to one watcher after which the fan-out yields. A revision is never split.
pub const WATCH_DELIVERIES_PER_STEP: usize = 2_048;
/// Queued requests from watch streams. When full, streams wait before reading another request.
pub const WATCH_REQUESTS_MAX: usize = 1024;
/// Requests of one watch stream whose responses its client has not read. At the limit, the stream reads no more
/// requests.
pub const WATCH_CONTROLS_MAX: usize = 16;
/// Bytes of events buffered for one watch stream. At the limit, its watchers become unsynced. A single message may be
/// larger.
pub const WATCH_STREAM_BYTES_MAX: usize = 4 << 20;
/// Messages buffered for one watch stream. At the limit, its watchers become unsynced.
pub const WATCH_STREAM_MESSAGES_MAX: usize = 1024;
/// Rows per catch-up chunk for unsynced watchers (etcd's batch of revisions). A revision is never split.
pub const WATCH_CHUNK_ROWS: usize = 1_000;
/// Bytes per catch-up chunk for unsynced watchers. A revision is never split.
pub const WATCH_CHUNK_BYTES: usize = 16 << 20;
/// Catch-up steps from memory, and as many from the store, between two polls of watch requests.
pub const WATCH_CATCH_UPS_PER_STEP: usize = 8;
/// Bytes that one catch-up step reads. Also the chunk size while the memory budget is too tight for a full chunk.
pub const WATCH_STEP_BYTES: usize = 1 << 20;
/// Concurrent Lock calls, and separately Campaign calls. Most of them are waiting. Further calls get `too many
/// requests`.
pub const OWNERSHIP_CALLS_MAX: usize = 16_384;
/// Store copies that exist at once. At the limit, a new request waits until one is released.
pub const COPIES_MAX: usize = 8;
/// Requests queued for the copier. When full, senders wait. As many may wait for a copy to be created; further ones get
/// `too many requests`.
pub const COPY_REQUESTS_MAX: usize = 64;
/// Defragment requests queued behind a running one. When full, senders wait.
pub const DEFRAGMENT_REQUESTS_MAX: usize = 16;

/// Followers queued for a snapshot. When full, the request fails and Raft retries later.
pub const SNAPSHOT_REQUESTS_MAX: usize = 16;
/// Jobs queued for the installer, of which at most one stages a snapshot. When full, the snapshot's sender retries.
pub const INSTALLS_MAX: usize = 4;
/// Peer messages that the driver processes before it polls its other inputs.
pub const PEER_MESSAGES_PER_STEP: usize = 512;

const _: () = {
    assert!(REQUESTS_PER_STEP <= QUEUED_REQUESTS_MAX);
    assert!(LESSOR_IN_FLIGHT_MAX < URGENT_REQUESTS_MAX);
    // Expiry alone must not make the driver reject writes.
    assert!((LESSOR_IN_FLIGHT_MAX as u64) < UNAPPLIED_FORWARDED_MAX && UNAPPLIED_FORWARDED_MAX < UNAPPLIED_MAX);
    assert!(QUEUED_REQUESTS_MAX <= BATCHED_READS_MAX);
    assert!(UNAPPLIED_MAX < UNAPPLIED_URGENT_MAX);
    assert!(APPLY_COMMANDS_PER_STEP as u64 <= UNAPPLIED_MAX);
    assert!(UNAPPLIED_URGENT_MAX <= OVERLAY_OPERATIONS_MAX as u64);
    assert!(WATCH_STEP_BYTES <= WATCH_STREAM_BYTES_MAX && WATCH_STREAM_BYTES_MAX <= WATCH_RECENT_BYTES_MAX);
};
