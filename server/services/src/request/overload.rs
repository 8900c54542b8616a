//! Load shedding: an overloaded member rejects the clients that cause the overload.
//!
//! Requests on a connection with many requests in flight get `too many requests`. All others wait for capacity: probes,
//! operator tools, the member itself and light clients.

use std::time::Duration;

use detcd_common::status;
use detcd_io::handle::{ProposeError, WhenFull};
use detcd_io::memory::{Consumer, MemoryBudget};
use tonic::Status;

/// Delay before retrying a request that the driver rejected because apply or the followers are lagging.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// After this many attempts the request is rejected anyway, since the cause is a stuck disk rather than a flood.
const ATTEMPTS_MAX: usize = 400;

/// Request extension that marks a connection with [many streams](detcd_io::limits::BUSY_CONNECTION_STREAMS) open.
#[derive(Clone, Copy, Debug)]
pub struct BusyConnection;

/// Counts a refusal for lack of memory, and returns etcd's status for overload, after which a client may retry.
#[must_use]
pub fn over_budget(memory: &MemoryBudget, consumer: Consumer) -> Status {
    memory.count_refusal(consumer);
    status::status(status::propose_error(ProposeError::TooManyRequests))
}

/// Submits a request to the driver, and retries on `TooManyRequests` if the caller may wait. This is safe because such
/// a request was not executed.
pub(crate) async fn retry<T, F>(when_full: WhenFull, submit: impl Fn() -> F) -> Result<T, ProposeError>
where
    F: Future<Output = Result<T, ProposeError>>,
{
    for _ in 0..ATTEMPTS_MAX {
        match submit().await {
            Err(ProposeError::TooManyRequests) if when_full == WhenFull::Wait => {}
            result => return result,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Err(ProposeError::TooManyRequests)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_waiting_callers_retry_and_only_on_too_many_requests() {
        let too_many = ProposeError::TooManyRequests;
        for (when_full, refusal, refusals, expected) in [
            (WhenFull::Wait, too_many, 3, (Ok(()), 4)),
            (WhenFull::Wait, too_many, usize::MAX, (Err(too_many), ATTEMPTS_MAX)),
            (WhenFull::Refuse, too_many, 3, (Err(too_many), 1)),
            (WhenFull::Wait, ProposeError::Stopped, 3, (Err(ProposeError::Stopped), 1)),
        ] {
            let attempts = Cell::new(0);
            let submit =
                || async { if attempts.replace(attempts.get() + 1) < refusals { Err(refusal) } else { Ok(()) } };
            assert_eq!((retry(when_full, submit).await, attempts.get()), expected);
        }
    }
}
