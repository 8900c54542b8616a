//! Stops reading from an HTTP/2 client that does not read its responses, as grpc-go does.
//!
//! h2 keeps reading while it cannot write. Its queued headers and resets are subject to neither flow control nor the
//! memory budget. A slow link must still carry renewals and cancellations, so sending earns credit for reading.

use super::frames::{DATA, END_STREAM, FrameHead, HEADERS};

/// Each can queue a response of about 1 kB. One poll's input may come on top.
const EXCESS_FRAMES_MAX: i32 = 1_024;
/// A slow socket takes about 1 MiB every few seconds. The credit for it must last until the next write.
const CREDIT_FRAMES_MAX: i32 = 16_384;
const DATA_BYTES_PER_CREDIT: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Backpressure {
    /// Frames received minus credit. Any excess is cleared once h2 has written all that it can.
    excess_frames: i32,
    is_write_blocked: bool,
    is_paused: bool,
}

impl Backpressure {
    pub(super) const fn on_received(&mut self) {
        self.excess_frames = self.excess_frames.saturating_add(1);
    }

    pub(super) fn on_sent(&mut self, head: FrameHead) {
        let credit = match head.kind {
            DATA => 1 + (head.length / DATA_BYTES_PER_CREDIT) as i32,
            // Counting the headers before a body would allow more than one request per small response.
            HEADERS if head.flags & END_STREAM == 0 => 0,
            _ => 1,
        };
        self.excess_frames = (self.excess_frames - credit).max(-CREDIT_FRAMES_MAX);
    }

    pub(super) const fn set_write_blocked(&mut self, is_blocked: bool) {
        self.is_write_blocked = is_blocked;
    }

    pub(super) const fn is_write_blocked(&self) -> bool {
        self.is_write_blocked
    }

    /// Returns whether reading resumes. Until then, the blocked write wakes the connection.
    pub(super) fn on_turn_ended(&mut self) -> bool {
        if !self.is_write_blocked {
            self.excess_frames = self.excess_frames.min(0);
        }
        let was_paused = self.is_paused;
        self.is_paused = EXCESS_FRAMES_MAX < self.excess_frames;
        was_paused && !self.is_paused
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.is_paused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_download_pauses_reading_only_once_it_stops() {
        let mut state = Backpressure::default();
        state.set_write_blocked(true);
        let mut pauses_after = |sent, received| {
            (0..sent).for_each(|_| state.on_sent(FrameHead { length: 16 << 10, kind: DATA, flags: 0, stream: 1 }));
            (0..received).for_each(|_| state.on_received());
            state.on_turn_ended();
            state.is_paused()
        };
        // Each MiB takes seconds, in which the client renews leases and cancels requests.
        (0..100).for_each(|_| assert!(!pauses_after(64, 5_000)));
        assert!(pauses_after(0, 20_000));
        assert!(!pauses_after(64, 0));
    }
}
