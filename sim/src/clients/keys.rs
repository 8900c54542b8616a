//! The keyspace that clients share.
//!
//! Usually it has few keys, so that operations conflict. Some runs use thousands, to exercise code that depends on the
//! key count: a key index with many leaves, and ranges and deletes that take more than one batch.

use bytes::Bytes;
use detcd_io::entropy::Entropy;

use crate::scenario::options::Load;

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
    let mut names = [*b"k00"; 100];
    let mut number = 0u8;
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
