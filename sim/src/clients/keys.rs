//! The keyspace that clients share.
//!
//! Usually it has few keys, so that operations conflict. Some runs use thousands, to exercise code that depends on the
//! key count: a key index with many leaves, and ranges and deletes that take more than one batch.

use bytes::Bytes;
use detcd_io::entropy::Entropy;

use crate::options::{Load, MemberOptions, Options, StepLimits, pick};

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

/// The keys that all clients of a run share.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Keys {
    pub count: u64,
    padding_max: Option<u64>,
}

impl Keys {
    #[must_use]
    pub fn from_load(load: &Load) -> Self {
        Self { count: load.keys, padding_max: load.large_keyspace.map(|keyspace| keyspace.padding_max) }
    }

    /// The key with this number.
    #[must_use]
    pub fn name(&self, number: u64) -> Bytes {
        let Some(padding_max) = self.padding_max else { return short_name(number) };
        // The padding length is pseudo-random, but the same for all clients.
        let padding = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let padding = usize::try_from(padding % (padding_max + 1)).unwrap_or(0);
        Bytes::from(format!("k{number:04}{:-<padding$}", ""))
    }

    /// A random key.
    pub fn draw(&self, rng: &mut Entropy) -> Bytes {
        let number = rng.draw(0, self.count - 1);
        self.name(number)
    }

    /// The key `offset` positions after `key`. Only for a large keyspace.
    #[must_use]
    pub fn after(&self, key: &Bytes, offset: u64) -> Bytes {
        let number = std::str::from_utf8(&key[1..5]).ok().and_then(|digits| digits.parse::<u64>().ok());
        self.name(number.expect("keys of a large keyspace have a four-digit number") + offset)
    }

    /// A random run of at most `count_max` adjacent keys: the number of the first, and the count.
    pub fn random_span(&self, rng: &mut Entropy, count_max: u64) -> (u64, u64) {
        let count = rng.draw(1, count_max.min(self.count));
        (rng.draw(0, self.count - count), count)
    }
}

/// Precomputed names for a small keyspace, because a client needs several per operation.
static SHORT_NAMES: [[u8; 3]; 100] = {
    let (mut names, mut number) = ([*b"k00"; 100], 0u8);
    while number < 100 {
        names[number as usize] = [b'k', b'0' + number / 10, b'0' + number % 10];
        number += 1;
    }
    names
};

fn short_name(number: u64) -> Bytes {
    let name = usize::try_from(number).ok().and_then(|number| SHORT_NAMES.get(number));
    name.map_or_else(|| Bytes::from(format!("k{number}")), |name| Bytes::from_static(name))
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
