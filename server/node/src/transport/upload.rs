//! Timeouts for partially received requests, and memory charges for those of unknown length.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use detcd_io::memory::{Charge, Consumer, MemoryBudget, Priority};
use detcd_services::request::overload;
use tokio::time::{Instant, Sleep};
use tonic::Status;

/// How long a request may stall, and how long the first bytes may take.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The minimum average upload rate after that.
const BYTES_PER_SECOND_MIN: u64 = 4 << 10;
/// The memory of a request without its message: its stream, its headers and its future.
pub(crate) const REQUEST_BYTES: usize = 2 << 10;

/// The timeout of one incomplete message.
pub(crate) struct UploadTimer {
    started: Instant,
    received: usize,
    timer: Pin<Box<Sleep>>,
}

impl UploadTimer {
    pub(crate) fn start() -> Self {
        Self { started: Instant::now(), received: 0, timer: Box::pin(tokio::time::sleep(STALL_TIMEOUT)) }
    }

    /// Ready when the message, of which `received` bytes have arrived, has timed out.
    pub(crate) fn poll(&mut self, received: usize, context: &mut Context<'_>) -> Poll<Status> {
        if std::mem::replace(&mut self.received, received) < received {
            let earned = self.started + Duration::from_secs(received as u64 / BYTES_PER_SECOND_MIN);
            self.timer.as_mut().reset(earned.min(Instant::now()) + STALL_TIMEOUT);
        }
        let text = "etcdserver: timed out receiving the request; it stalled for 15s or was slower than 4 KiB/s";
        self.timer.as_mut().poll(context).map(|()| Status::deadline_exceeded(text))
    }
}

/// An incomplete message of the JSON gateway, which is charged as it arrives.
pub(crate) struct Upload {
    memory: MemoryBudget,
    current: Option<(UploadTimer, Charge)>,
}

impl Upload {
    pub(crate) const fn new(memory: MemoryBudget) -> Self {
        Self { memory, current: None }
    }

    /// Poll this while waiting for more of the message. Ready when the request must be rejected.
    pub(crate) fn poll_refusal(&mut self, received: usize, context: &mut Context<'_>) -> Poll<Status> {
        let (timer, charge) =
            self.current.get_or_insert_with(|| (UploadTimer::start(), self.memory.open(Consumer::Requests)));
        // The buffer doubles when it grows.
        let target_bytes = (REQUEST_BYTES + 2 * received).min(charge.limit(Priority::Low) / 2);
        if !charge.try_grow(target_bytes.saturating_sub(charge.bytes()), Priority::Low) {
            return Poll::Ready(overload::over_budget(&self.memory, Consumer::Requests));
        }
        timer.poll(received, context)
    }

    /// Releases the timer and the charge once the message is complete.
    pub(crate) fn finish(&mut self) {
        self.current = None;
    }
}
