//! Stops reading from an HTTP/2 client that does not read its responses, as grpc-go does.
//!
//! h2 keeps reading while it cannot write. Its queued headers and resets are subject to neither flow control nor the
//! memory budget. A slow link must still carry renewals and cancellations, so each frame sent allows one more read.

use super::frames::{END_STREAM, FrameHead, HEADERS};

/// Each can queue a response of about 1 kB. One poll's input may come on top.
const EXCESS_FRAMES_MAX: u32 = 1_024;

#[derive(Debug, Default)]
pub(super) struct Backpressure {
    /// Frames received minus frames sent, since h2 last wrote all that it could.
    excess_frames: u32,
    is_write_blocked: bool,
    is_paused: bool,
}

impl Backpressure {
    pub(super) const fn on_received(&mut self) {
        self.excess_frames = self.excess_frames.saturating_add(1);
    }

    pub(super) const fn on_sent(&mut self, head: FrameHead) {
        // Counting the headers before a body would allow more than one request per response.
        if head.kind != HEADERS || head.flags & END_STREAM != 0 {
            self.excess_frames = self.excess_frames.saturating_sub(1);
        }
    }

    pub(super) const fn set_write_blocked(&mut self, is_blocked: bool) {
        self.is_write_blocked = is_blocked;
    }

    /// Returns whether reading resumes. Until then, the blocked write wakes the connection.
    pub(super) const fn on_turn_ended(&mut self) -> bool {
        if !self.is_write_blocked {
            self.excess_frames = 0;
        }
        let was_paused = self.is_paused;
        self.is_paused = EXCESS_FRAMES_MAX < self.excess_frames;
        was_paused && !self.is_paused
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.is_paused
    }
}
