//! The member's only random number generator. Raft specifies a range of delays, and the driver draws from it here.
//!
//! The composition root seeds ChaCha from the operating system in production, and from the run's seed in simulation.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng as _};

/// A seeded random number generator.
#[derive(Clone, Debug)]
pub struct Entropy {
    rng: ChaCha8Rng,
}

impl Entropy {
    /// A generator that is deterministic for a given seed.
    #[must_use]
    pub fn seeded(seed: u64) -> Self {
        Self { rng: ChaCha8Rng::seed_from_u64(seed) }
    }

    /// A generator seeded with 32 bytes.
    #[must_use]
    pub fn from_bytes(seed: [u8; 32]) -> Self {
        Self { rng: ChaCha8Rng::from_seed(seed) }
    }

    /// Derives an independent generator from this one's seed and a stream number. This generator's output reveals
    /// nothing about it.
    #[must_use]
    pub fn fork(&self, stream: u64) -> Self {
        let mut rng = self.rng.clone();
        rng.set_stream(stream);
        Self { rng }
    }

    /// Returns an array of random bytes.
    pub fn bytes<const LENGTH: usize>(&mut self) -> [u8; LENGTH] {
        let mut bytes = [0; LENGTH];
        self.rng.fill_bytes(&mut bytes);
        bytes
    }

    /// Returns a random number in `min..=max`.
    pub fn draw(&mut self, min: u64, max: u64) -> u64 {
        assert!(min <= max);
        let span = max - min;
        if span == u64::MAX {
            return self.rng.next_u64();
        }
        // The modulo bias is below 2^-40 for any timer range.
        min + self.rng.next_u64() % (span + 1)
    }
}
