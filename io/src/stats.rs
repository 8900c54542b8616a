//! Counters and fixed-bucket histograms for the metrics exporter, built on plain atomics.
//!
//! Invariant: recording never affects behaviour, takes a lock or does a map lookup. Series are indexed by a number that
//! the caller already has. All bucket bounds are etcd's. Metric names and labels belong to the exporter.

pub mod driver;
pub mod ops;
pub mod slow;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use detcd_core::apply::{Outcome, Write};

use self::ops::{Op, Operations};
use self::slow::SlowApplies;

/// The upper bounds of `N` exponential buckets with factor 2, in nanoseconds.
const fn exponential_buckets<const N: usize>(first: u64) -> [u64; N] {
    let mut bounds = [first; N];
    let mut index = 1;
    while index < N {
        bounds[index] = bounds[index - 1] * 2;
        index += 1;
    }
    bounds
}

const MICRO: u64 = 1_000;
const MILLI: u64 = 1_000 * MICRO;

/// 1 ms to 8.192 s: disk operations and requests.
pub const DISK: &[u64] = &exponential_buckets::<14>(MILLI);
/// 0.1 ms to 52.4288 s: apply and ranges.
pub const APPLY: &[u64] = &exponential_buckets::<20>(100 * MICRO);
/// 0.1 s to 409.6 s: defragmentation.
pub const DEFRAGMENT: &[u64] = &exponential_buckets::<13>(100 * MILLI);
/// 10 ms to 655.36 s: snapshots for clients.
pub const SNAPSHOT: &[u64] = &exponential_buckets::<17>(10 * MILLI);
/// 10 ms to 163.84 s: hashes.
pub const HASH: &[u64] = &exponential_buckets::<15>(10 * MILLI);
/// 1 ms to 4096 ms: one step of a compaction sweep.
pub const SWEEP_STEP: &[u64] = &exponential_buckets::<13>(MILLI);
/// 100 ms to 819200 ms: a whole compaction sweep.
pub const SWEEP: &[u64] = &exponential_buckets::<14>(100 * MILLI);
/// 0.5 ms to 4096 ms: compaction of the key index.
pub const SWEEP_INDEX: &[u64] = &exponential_buckets::<14>(500 * MICRO);
/// 0.1 s to 51.2 s: snapshot transfers between members.
pub const SNAPSHOT_TRANSFER: &[u64] = &exponential_buckets::<10>(100 * MILLI);
/// 0.1 ms to 3.2768 s: round trips of peer probes.
pub const ROUND_TRIP: &[u64] = &exponential_buckets::<16>(100 * MICRO);

/// A histogram of durations.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static [u64],
    /// One count per bound, plus the overflow bucket.
    counts: Box<[AtomicU64]>,
    sum_nanos: AtomicU64,
}

/// A point-in-time copy of a histogram.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct HistogramSnapshot {
    /// Each bucket's inclusive upper bound in nanoseconds, and its cumulative count.
    pub buckets: Vec<(u64, u64)>,
    /// The number of observations.
    pub count: u64,
    /// The sum of all observations.
    pub sum_nanos: u64,
}

impl Histogram {
    /// Creates an empty histogram. `bounds` are the buckets' upper bounds in nanoseconds, ascending.
    #[must_use]
    pub fn new(bounds: &'static [u64]) -> Self {
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Self { bounds, counts, sum_nanos: AtomicU64::new(0) }
    }

    /// Records a duration.
    pub fn observe(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let bucket = self.bounds.partition_point(|bound| *bound < nanos);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    /// Reads the histogram. The cumulative counts are consistent even during concurrent observations.
    #[must_use]
    pub fn read(&self) -> HistogramSnapshot {
        let mut count = 0;
        let mut sums = self.counts.iter().map(|bucket| {
            count += bucket.load(Ordering::Relaxed);
            count
        });
        let buckets = self.bounds.iter().copied().zip(sums.by_ref()).collect();
        let count = sums.next().expect("the overflow bucket exists");
        HistogramSnapshot { buckets, count, sum_nanos: self.sum_nanos.load(Ordering::Relaxed) }
    }
}

/// Separate duration histograms for successes and failures.
#[derive(Debug)]
pub struct OutcomeHistograms {
    pub succeeded: Histogram,
    pub failed: Histogram,
}

impl OutcomeHistograms {
    /// Creates two empty histograms with these bucket bounds.
    #[must_use]
    pub fn new(bounds: &'static [u64]) -> Self {
        Self { succeeded: Histogram::new(bounds), failed: Histogram::new(bounds) }
    }

    /// Records a duration.
    pub fn observe(&self, is_success: bool, duration: Duration) {
        if is_success { &self.succeeded } else { &self.failed }.observe(duration);
    }
}

/// Adds to a counter.
pub fn add(counter: &AtomicU64, count: u64) {
    counter.fetch_add(count, Ordering::Relaxed);
}

/// The WAL's statistics.
#[derive(Debug)]
pub struct WalStats {
    /// Fsync durations.
    pub sync: Histogram,
    /// Write durations, one per group of records.
    pub write: Histogram,
    /// Bytes written.
    pub bytes: AtomicU64,
}

impl Default for WalStats {
    fn default() -> Self {
        Self { sync: Histogram::new(DISK), write: Histogram::new(DISK), bytes: AtomicU64::new(0) }
    }
}

/// The committer's statistics.
#[derive(Debug)]
pub struct CommitStats {
    /// Batch commit durations.
    pub commit: Histogram,
    /// The total time to save a `.snap` file.
    pub snap: Histogram,
    /// The time to encode it.
    pub snap_encode: Histogram,
    /// The time to write and fsync it.
    pub snap_sync: Histogram,
    /// Defragmentation durations.
    pub defragment: Histogram,
    /// 1 while a defragmentation is running, otherwise 0.
    pub defragmenting: AtomicU64,
    pub scrub: ScrubStats,
}

/// The progress of the background scrub.
#[derive(Debug, Default)]
pub struct ScrubStats {
    /// How much of the current or last pass is done, in parts per million.
    pub progress_ppm: AtomicU64,
    /// The Unix time at which the last pass ended, or zero.
    pub last_success_seconds: AtomicU64,
}

impl Default for CommitStats {
    fn default() -> Self {
        Self {
            commit: Histogram::new(DISK),
            snap: Histogram::new(DISK),
            snap_encode: Histogram::new(DISK),
            snap_sync: Histogram::new(DISK),
            defragment: Histogram::new(DEFRAGMENT),
            scrub: ScrubStats::default(),
            defragmenting: AtomicU64::new(0),
        }
    }
}

/// The compactor's statistics.
#[derive(Debug)]
pub struct SweepStats {
    /// The duration of each step between two pauses.
    pub step: Histogram,
    /// The duration of a whole sweep, including pauses.
    pub sweep: Histogram,
    /// The total time that a sweep spent on the key index.
    pub index: Histogram,
    /// Rows removed.
    pub rows: AtomicU64,
    /// When the last sweep finished, in Unix seconds. Zero if none has.
    pub last_seconds: AtomicU64,
}

impl Default for SweepStats {
    fn default() -> Self {
        Self {
            step: Histogram::new(SWEEP_STEP),
            sweep: Histogram::new(SWEEP),
            index: Histogram::new(SWEEP_INDEX),
            rows: AtomicU64::new(0),
            last_seconds: AtomicU64::new(0),
        }
    }
}

/// Statistics of applies and reads on the store.
#[derive(Debug)]
pub struct StoreStats {
    pub puts: AtomicU64,
    /// Range deletes. A lease revocation counts one per key.
    pub deletes: AtomicU64,
    /// Range reads: standalone, inside transactions, and those that fetch the previous value for a single put or
    /// delete.
    pub ranges: AtomicU64,
    /// Commands with more than one of these operations.
    pub txns: AtomicU64,
    /// Bytes of keys and values that were put.
    pub put_bytes: AtomicU64,
    /// Applies and reads that took longer than expected.
    pub slow: SlowApplies,
    /// Apply durations from a command's first step to its last, indexed by [`Op`].
    pub applies: Box<[OutcomeHistograms]>,
    /// Durations of standalone range requests.
    pub range: OutcomeHistograms,
    pub sweeps: SweepStats,
}

impl Default for StoreStats {
    fn default() -> Self {
        let counter = || AtomicU64::new(0);
        Self {
            puts: counter(),
            deletes: counter(),
            ranges: counter(),
            txns: counter(),
            put_bytes: counter(),
            slow: SlowApplies::default(),
            applies: ops::NAMES.iter().map(|_| OutcomeHistograms::new(APPLY)).collect(),
            range: OutcomeHistograms::new(APPLY),
            sweeps: SweepStats::default(),
        }
    }
}

impl StoreStats {
    /// Records an applied command. `prior_ranges` is the number of range reads that preceded it.
    pub(crate) fn on_applied(&self, op: Op, prior_ranges: u64, outcome: &Outcome, duration: Duration) {
        let is_success = matches!(&outcome.reply, Ok(_) | Err(detcd_core::reply::Rejected::Compacted));
        self.applies[op as usize].observe(is_success, duration);
        self.slow.observe(duration, || slow::describe_command(op, outcome));
        let (mut puts, mut tombstones, mut bytes) = (0, 0, 0);
        for write in &outcome.writes {
            match write {
                Write::Row { kv, .. } => {
                    puts += 1;
                    bytes += kv.key.len() + kv.value.len();
                }
                Write::Tombstone { .. } => tombstones += 1,
                Write::Tombstones(run) => tombstones += run.count() as u64,
                _ => {}
            }
        }
        let operations = outcome.reply.as_ref().map_or_else(|_| Operations::default(), Operations::of_reply);
        let deletes = if op == Op::LeaseRevoke { tombstones } else { operations.deletes };
        add(&self.puts, puts);
        add(&self.put_bytes, bytes as u64);
        add(&self.deletes, deletes);
        add(&self.ranges, prior_ranges);
        // Ranges inside a transaction are counted where they are read.
        if prior_ranges + puts + deletes + operations.ranges > 1 {
            add(&self.txns, 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use detcd_core::ids::Revision;
    use detcd_core::mvcc::KeyValue;
    use detcd_core::reply::{PutReply, Rejected, Reply};

    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        let histogram = Histogram::new(DISK);
        for micros in [0, 1_000, 1_001, 8_192_000, 8_192_001] {
            histogram.observe(Duration::from_micros(micros));
        }
        let snapshot = histogram.read();
        let up_to =
            |bound: u64| snapshot.buckets.iter().find(|bucket| bucket.0 == bound * MILLI).expect("a bucket bound").1;
        assert_eq!([1, 2, 4_096, 8_192].map(up_to), [2, 3, 3, 4]);
        assert_eq!((snapshot.count, snapshot.sum_nanos), (5, 16_386_002 * MICRO));
    }

    #[test]
    fn bucket_bounds_match_etcd() {
        let last = |bounds: &[u64]| bounds.last().copied().expect("at least one bound");
        assert_eq!(last(APPLY), 52_428_800 * MICRO);
        assert_eq!((last(DEFRAGMENT), last(SNAPSHOT), last(HASH)), (409_600 * MILLI, 655_360 * MILLI, 163_840 * MILLI));
        assert_eq!((last(SNAPSHOT_TRANSFER), last(ROUND_TRIP)), (51_200 * MILLI, 3_276_800 * MICRO));
        assert_eq!((last(SWEEP_STEP), last(SWEEP), last(SWEEP_INDEX)), (4_096 * MILLI, 819_200 * MILLI, 4_096 * MILLI));
    }

    fn count(counter: &AtomicU64) -> u64 {
        counter.load(Ordering::Relaxed)
    }

    #[test]
    fn applied_commands_update_operation_counters() {
        let stats = StoreStats::default();
        let row = |key: &'static str| Write::Row {
            revision: Revision::new(2, 0),
            kv: KeyValue { key: key.into(), value: "value".into(), ..KeyValue::default() },
        };
        let put = Reply::Put(PutReply { revision: 2, prev: None });
        let outcome = |reply, writes| Outcome { reply, writes, events: Vec::new() };
        let fast = Duration::from_micros(1);
        stats.on_applied(Op::Put, 0, &outcome(Ok(put.clone()), vec![row("k")]), fast);
        // Reading the previous value makes this two operations.
        stats.on_applied(Op::Put, 1, &outcome(Ok(put), vec![row("key")]), Duration::from_millis(100) + fast);
        let tombstone = |key: &'static str| Write::Tombstone { revision: Revision::new(3, 0), key: key.into() };
        stats.on_applied(Op::LeaseRevoke, 0, &outcome(Ok(Reply::Empty), vec![tombstone("k"), tombstone("key")]), fast);
        stats.on_applied(Op::Compaction, 0, &outcome(Err(Rejected::Compacted), Vec::new()), fast);
        stats.on_applied(Op::LeaseGrant, 0, &outcome(Err(Rejected::LeaseExists), Vec::new()), fast);
        assert_eq!(
            [&stats.puts, &stats.put_bytes, &stats.deletes, &stats.ranges, &stats.txns].map(count),
            [2, 14, 2, 1, 2]
        );
        assert_eq!(count(&stats.slow.count), 1);
        let counts = |op: Op| {
            (stats.applies[op as usize].succeeded.read().count, stats.applies[op as usize].failed.read().count)
        };
        assert_eq!(
            [Op::Put, Op::LeaseRevoke, Op::Compaction, Op::LeaseGrant].map(counts),
            [(2, 0), (1, 0), (1, 0), (0, 1)]
        );
    }
}
