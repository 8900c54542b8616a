//! Handles the hard limits of the driver and of the memory budget. [Load shedding](super::shedder) normally acts first.

use std::time::Duration;

use detcd_common::status;
use detcd_io::handle::ProposeError;
use detcd_io::memory::{Consumer, MemoryBudget};
use tonic::Status;

/// Delay before retrying a request that the driver rejected because apply or the followers are lagging.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// After this many attempts the request is rejected anyway, since the cause is a stuck disk rather than a flood.
const ATTEMPTS_MAX: usize = 400;

/// Counts a refusal for lack of memory, and returns etcd's status for overload, after which a client may retry.
#[must_use]
pub fn over_budget(memory: &MemoryBudget, consumer: Consumer) -> Status {
    memory.count_refusal(consumer);
    status::status(status::propose_error(ProposeError::TooManyRequests))
}

/// Submits a request to the driver, and retries on `TooManyRequests`. Such a request was not executed.
pub(crate) async fn retry<T, F>(submit: impl Fn() -> F) -> Result<T, ProposeError>
where
    F: Future<Output = Result<T, ProposeError>>,
{
    for _ in 0..ATTEMPTS_MAX {
        match submit().await {
            Err(ProposeError::TooManyRequests) => {}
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
    async fn only_too_many_requests_is_retried() {
        let too_many = ProposeError::TooManyRequests;
        for (refusal, refusals, expected) in [
            (too_many, 3, (Ok(()), 4)),
            (too_many, usize::MAX, (Err(too_many), ATTEMPTS_MAX)),
            (ProposeError::Stopped, 3, (Err(ProposeError::Stopped), 1)),
        ] {
            let attempts = Cell::new(0);
            let submit =
                || async { if attempts.replace(attempts.get() + 1) < refusals { Err(refusal) } else { Ok(()) } };
            assert_eq!((retry(submit).await, attempts.get()), expected);
        }
    }
}
