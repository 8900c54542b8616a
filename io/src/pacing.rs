//! Runs the [pacing policy](detcd_core::overload::pacing) for defragmentation and snapshots.

use std::sync::Arc;
use std::time::Duration;

use detcd_core::overload::pacing::Pacer;

use crate::clock::Instant;
use crate::member_state::MemberState;
use crate::memory::process;
use crate::store::online_copy::ChunkLimits;

/// A chunk is in memory several times over. Only one that is larger than the second value depends on the memory limit.
const CHUNK_MEMORY_DIVISOR: usize = 128;
const CHUNK_BYTES_ALLOWED: usize = 8 << 20;

/// The pace of one copy.
#[derive(Debug)]
pub struct Pace {
    pacer: Pacer,
    state: Arc<MemberState>,
    epoch: Instant,
}

impl Pace {
    #[must_use]
    pub fn start(state: Arc<MemberState>) -> Self {
        Self { pacer: Pacer::new(state.activity(), state.policies()), state, epoch: Instant::now() }
    }

    /// The limits of the next chunk.
    #[must_use]
    pub fn scale(&self, smallest: ChunkLimits) -> ChunkLimits {
        let factor = self.pacer.chunk_factor();
        let bytes_max = (process::usage().limit / CHUNK_MEMORY_DIVISOR).max(CHUNK_BYTES_ALLOWED);
        let bytes = smallest.bytes.saturating_mul(factor).min(bytes_max.max(smallest.bytes));
        ChunkLimits { rows: smallest.rows.saturating_mul(factor), bytes }
    }

    pub fn pause_after(&mut self, took: Duration) -> Duration {
        self.pacer.on_chunk(self.epoch.elapsed(), took, self.state.activity())
    }
}
