//! The options of a run with many keys.

use detcd_io::entropy::Entropy;

use crate::random::pick;
use crate::scenario::options::{MemberOptions, Options, StepLimits};

/// Mean interval between defragmentations or snapshots with a large keyspace, in milliseconds.
const MAINTENANCE_INTERVAL_MILLIS: u64 = 15_000;

/// Minimum rows per compaction sweep batch with a large keyspace. Two sweeps of everything that a run writes then
/// finish within a client's timeout.
const SWEEP_ROWS_MIN: u64 = 100;

/// Minimum number of keys that a command processes before it yields.
const APPLY_KEYS_MIN: usize = 30;

/// Options for a run with thousands of keys.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LargeKeyspace {
    /// Operations that touch many keys, per thousand.
    pub bulk_per_mille: u64,
    /// Maximum number of adjacent keys that one transaction writes. Reads and deletes cover ten times as many.
    pub puts_max: u64,
    /// Maximum padding after a key's number, in bytes.
    pub padding_max: u64,
}

impl LargeKeyspace {
    /// Raises the member's batch sizes so that work that pauses between batches finishes within a run.
    pub fn raise_batch_sizes(member: &mut MemberOptions) {
        let steps = &mut member.steps;
        steps.sweep_rows = steps.sweep_rows.max(SWEEP_ROWS_MIN);
        steps.copy.rows = steps.copy.rows.max(200);
        steps.apply_keys = steps.apply_keys.max(APPLY_KEYS_MIN);
    }

    /// Switches a run to a large keyspace.
    pub fn draw(options: &mut Options, rng: &mut Entropy) {
        options.load.keys = pick(rng, &[600, 2_000, 6_000]);
        options.load.large_keyspace = Some(Self {
            bulk_per_mille: pick(rng, &[30, 100]),
            puts_max: pick(rng, &[30, 120]),
            padding_max: pick(rng, &[0, 0, 40, 600]),
        });
        // Each rewrite would delete half of the keys.
        options.load.rewrite_per_mille = 0;
        // The oracles scan all rows for each compaction.
        options.load.weights.compact = options.load.weights.compact.min(1);
        options.load.maintenance_millis =
            if options.load.maintenance_millis > 0 { MAINTENANCE_INTERVAL_MILLIS } else { 0 };
        // Rows that arrive in small batches are inserted one at a time only when the index is large.
        options.member.steps.index_load_rows = pick(rng, &[StepLimits::DEFAULT.index_load_rows, 3]);
        Self::raise_batch_sizes(&mut options.member);
        let limits = &mut options.watch.limits;
        limits.chunk.rows = limits.chunk.rows.max(100);
        limits.chunk.bytes = limits.chunk.bytes.max(20_000);
        limits.outbox.messages = limits.outbox.messages.max(64);
        limits.outbox.bytes = limits.outbox.bytes.max(20_000);
    }
}
