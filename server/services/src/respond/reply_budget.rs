//! Admission of responses against their share of the memory budget.
//!
//! A response stays in memory in full until its client has read it, and its size is known only once it is built, so it
//! is charged as it grows. Several large responses growing together could fill the share and deadlock. Therefore, once
//! a quarter of the share is in use, only one large response grows at a time.
//!
//! A response that waits holds what it has read so far, and that memory is limited too. Beyond that limit, a response
//! drops what it has read, waits for its turn with nothing in memory, and starts again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use detcd_io::clock::timeout_unless_moving;
use detcd_io::memory::{Charge, Consumer, MemoryBudget, Priority};
use detcd_io::mutants::mutated;
use futures_util::FutureExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Response, Status};

use crate::request::refusal;

/// A response up to this size is covered by its request's charge.
const UNCHARGED_BYTES_MAX: usize = 2 << 10;
/// A response up to this size may use the part of the share that large ones must leave free.
const SMALL_BYTES_MAX: usize = 128 << 10;

/// A member's memory share for responses. Clones refer to the same share.
#[derive(Clone, Debug)]
pub struct ReplyBudget {
    memory: MemoryBudget,
    /// Held by the one large response that may grow beyond a quarter of the share.
    growing: Arc<Semaphore>,
    /// KiB that waiting responses have read and not yet charged.
    waiting: Arc<Semaphore>,
    /// How many large responses have grown. It shows that the queue for `growing` moves.
    progress: Arc<AtomicU64>,
    timeout: Duration,
}

/// The charge of one response while it is built.
#[derive(Debug)]
pub struct ReplyPermit<'a> {
    budget: &'a ReplyBudget,
    charge: Option<Charge>,
    growing: Option<OwnedSemaphorePermit>,
}

/// Response extension: a charge that the transport holds until the last byte is sent. A stream sets it when it has
/// built its last message.
pub type SharedPermit = Arc<OnceLock<Charge>>;

/// Why a response cannot be built.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum BudgetExhausted {
    /// Other responses hold the share.
    Busy,
    /// Too many others are waiting. It can [wait for its turn](ReplyPermit::wait_for_turn) and start again.
    Crowded,
    /// It exceeds the limit for a single response, in bytes.
    TooLarge(usize),
}

impl ReplyBudget {
    /// Admission against `memory`. A response waits for up to `timeout` at a time.
    #[must_use]
    pub fn new(memory: MemoryBudget, timeout: Duration) -> Self {
        let waiting = Semaphore::new((memory.limit(Consumer::Responses) / 8).max(4 << 20) >> 10);
        Self {
            memory,
            growing: Arc::new(Semaphore::new(1)),
            waiting: Arc::new(waiting),
            progress: Arc::default(),
            timeout,
        }
    }

    /// The total bytes charged for all responses.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.memory.used(Consumer::Responses)
    }

    /// Whether more than half of the share is in use.
    #[must_use]
    pub fn is_tight(&self) -> bool {
        self.memory.limit(Consumer::Responses) / 2 < self.held_bytes()
    }

    /// Returns a permit for a new response, with nothing charged yet.
    #[must_use]
    pub const fn permit(&self) -> ReplyPermit<'_> {
        ReplyPermit { budget: self, charge: None, growing: None }
    }

    /// Builds the response to a read, charged for as long as its encoded form is held.
    ///
    /// # Errors
    /// As [`ReplyPermit::grow_to`].
    pub async fn respond<T: prost::Message>(&self, message: T) -> Result<Response<T>, Status> {
        let mut permit = self.permit();
        permit.grow_to(message.encoded_len()).await.map_err(|reason| self.refuse(reason, None))?;
        let mut response = Response::new(message);
        if let Some(charge) = permit.into_charge() {
            response.extensions_mut().insert(SharedPermit::new(charge.into()));
        }
        Ok(response)
    }

    /// Counts a response that was dropped.
    pub fn count_refusal(&self) {
        self.memory.count_refusal(Consumer::Responses);
    }

    /// Counts a refusal and returns its status. `applied` is the revision of a write that has taken effect.
    #[must_use]
    pub fn refuse(&self, reason: BudgetExhausted, applied: Option<i64>) -> Status {
        let busy = refusal::over_budget(&self.memory, Consumer::Responses);
        match (reason, applied) {
            // Neither `too many requests` nor ResourceExhausted: clients assume after both that nothing was written.
            (_, Some(revision)) => Status::unknown(format!(
                "etcdserver: the request was applied at revision {revision}, but its response does not fit into the \
                 member's --memory-budget; do not retry it, read the result instead"
            )),
            (BudgetExhausted::TooLarge(limit), None) => Status::resource_exhausted(format!(
                "etcdserver: the response exceeds {limit} bytes; read it in pages (limit) or with RangeStream, or \
                 raise the member's memory limit, and its --memory-budget if that is set"
            )),
            (BudgetExhausted::Busy | BudgetExhausted::Crowded, None) => busy,
        }
    }
}

impl ReplyPermit<'_> {
    /// The charge to attach to the response; `None` if the response is small.
    #[must_use]
    pub fn into_charge(self) -> Option<Charge> {
        self.charge
    }

    /// Waits until this response cannot be [`BudgetExhausted::Crowded`] out. Callers get their turns in order.
    ///
    /// # Errors
    /// No large response has grown for the timeout.
    pub async fn wait_for_turn(&mut self) -> Result<(), BudgetExhausted> {
        assert!(self.growing.is_none(), "a response that has the turn is never crowded out");
        let budget = self.budget;
        let turn = Arc::clone(&budget.growing).acquire_owned();
        let growing = timeout_unless_moving(budget.timeout, &budget.progress, turn).await;
        self.growing = growing.ok_or(BudgetExhausted::Busy)?.ok();
        Ok(())
    }

    /// Lets another large response grow. A stream calls it before it waits for its client.
    pub fn pause(&mut self) {
        self.growing = None;
    }

    #[must_use]
    pub fn holds_memory(&self) -> bool {
        self.charge.as_ref().is_some_and(|charge| 0 < charge.bytes())
    }

    /// Like [`Self::grow_to`], but it never waits. Returns whether the charge covers `bytes`.
    pub fn try_grow_to(&mut self, bytes: usize) -> bool {
        self.grow_to(bytes).now_or_never() == Some(Ok(()))
    }

    /// Grows the charge to a total of `bytes`.
    ///
    /// # Errors
    /// Fails immediately if the response is too large or too many others are waiting, and otherwise once no large
    /// response has grown for the timeout.
    pub async fn grow_to(&mut self, mut bytes: usize) -> Result<(), BudgetExhausted> {
        if bytes <= self.charge.as_ref().map_or(UNCHARGED_BYTES_MAX, Charge::bytes) {
            return Ok(());
        }
        let Self { budget, charge, growing } = self;
        let charge = charge.get_or_insert_with(|| budget.memory.open(Consumer::Responses));
        let limit = charge.limit(Priority::Low);
        if mutated!(LargeResponseUncharged) {
            bytes = bytes.min(limit);
        }
        if limit < bytes && !charge.can_borrow() {
            return Err(BudgetExhausted::TooLarge(limit));
        }
        let additional = bytes - charge.bytes();
        let is_small = bytes <= SMALL_BYTES_MAX;
        let priority = if is_small { Priority::High } else { Priority::Low };
        let mut may_grow = is_small || growing.is_some() || budget.held_bytes() + additional <= limit / 4;
        if !may_grow {
            *growing = Arc::clone(&budget.growing).try_acquire_owned().ok();
            may_grow = growing.is_some();
        }
        let on_grown = || budget.progress.fetch_add(u64::from(!is_small), Ordering::Relaxed);
        if may_grow && charge.try_grow(additional, priority) {
            on_grown();
            return Ok(());
        }
        let failure =
            if limit < bytes { BudgetExhausted::TooLarge(limit.max(charge.bytes())) } else { BudgetExhausted::Busy };
        // No other response could release memory for this one.
        if limit < bytes && may_grow && budget.held_bytes() == charge.bytes() {
            return Err(failure);
        }
        // The response that holds `growing` may always wait, because all others are waiting for it.
        let uncharged = if growing.is_some() { 0 } else { u32::try_from(additional >> 10).unwrap_or(u32::MAX) };
        let _waiting = budget.waiting.try_acquire_many(uncharged).map_err(|_| BudgetExhausted::Crowded)?;
        let wait = async {
            if !may_grow {
                *growing = Arc::clone(&budget.growing).acquire_owned().await.ok();
            }
            charge.grow(additional, priority).await;
        };
        // Boxed, so that the rare case does not make every read's future larger.
        Box::pin(timeout_unless_moving(budget.timeout, &budget.progress, wait)).await.ok_or(failure)?;
        on_grown();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use detcd_io::memory::Shares;

    use super::*;

    const MIB: usize = 1 << 20;

    fn budget() -> ReplyBudget {
        ReplyBudget::new(
            MemoryBudget::new(Shares::default().with(Consumer::Responses, 8 * MIB)),
            Duration::from_secs(7),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn large_responses_time_out_while_small_ones_still_pass() {
        let budget = budget();
        let mut first = budget.permit();
        assert_eq!(first.grow_to(7 * MIB).await, Ok(()));
        let first = first.into_charge();
        assert_eq!(budget.permit().grow_to(MIB).await, Err(BudgetExhausted::Busy));
        assert_eq!(budget.permit().grow_to(SMALL_BYTES_MAX).await, Ok(()));
        drop(first);
        assert_eq!(budget.permit().grow_to(MIB).await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn read_waits_for_its_turn_for_as_long_as_the_queue_moves() {
        for (client_seconds, expected) in [(5, Ok(())), (100, Err(BudgetExhausted::Busy))] {
            let budget = budget();
            let read = async |_| {
                let mut permit = budget.permit();
                permit.wait_for_turn().await?;
                permit.grow_to(7 * MIB).await?;
                let _unsent = permit.into_charge();
                tokio::time::sleep(Duration::from_secs(client_seconds)).await;
                Ok(())
            };
            assert_eq!(futures_util::future::join_all((0..10).map(read)).await[9], expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn response_larger_than_the_share_is_rejected() {
        assert_eq!(budget().permit().grow_to(7 * MIB + 1).await, Err(BudgetExhausted::TooLarge(7 * MIB)));
    }

    #[tokio::test(start_paused = true)]
    async fn responses_that_do_not_fit_together_finish_one_after_the_other() {
        let budget = budget();
        let build = async || {
            let mut permit = budget.permit();
            for step in 1..=20 {
                permit.grow_to(step * MIB / 4).await?;
                tokio::task::yield_now().await;
            }
            Ok::<_, BudgetExhausted>(())
        };
        assert_eq!(tokio::join!(build(), build(), build()), (Ok(()), Ok(()), Ok(())));
    }
}
