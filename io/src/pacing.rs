//! Runs the [pacing policy](detcd_core::overload::pacing) for defragmentation and snapshots.

use std::sync::Arc;
use std::time::Duration;

use detcd_core::overload::pacing::Pacer;

use crate::clock::Instant;
use crate::member_state::MemberState;
use crate::store::online_copy::ChunkLimits;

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
    pub const fn scale(&self, smallest: ChunkLimits) -> ChunkLimits {
        let factor = self.pacer.chunk_factor();
        ChunkLimits { rows: smallest.rows.saturating_mul(factor), bytes: smallest.bytes.saturating_mul(factor) }
    }

    pub fn pause_after(&mut self, took: Duration) -> Duration {
        self.pacer.on_chunk(self.epoch.elapsed(), took, self.state.activity())
    }
}
