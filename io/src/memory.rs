//! The member's memory budget at run time: what each consumer holds, and admission against its share.
//!
//! A [`Charge`] lives as long as the memory that it accounts for. The shares are [`detcd_core::memory::Shares`].
//! An account that has filled its share borrows by the rules of [`detcd_core::memory::loans`].

pub mod process;

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use detcd_core::admission::Refusal;
use detcd_core::memory::loans::Ledger;
pub use detcd_core::memory::{Consumer, Shares};
use tokio::sync::Notify;

use crate::refusals::RefusalCounters;

/// The accounts of one member. Clones share them.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    bank: Arc<Bank>,
}

#[derive(Debug)]
struct Bank {
    accounts: [Arc<Account>; Consumer::ALL.len()],
    /// Held while a loan changes, so that two borrowers never get the same memory.
    loans: Mutex<()>,
    usage: fn() -> process::Usage,
    gate_refusals: RefusalCounters,
}

#[derive(Debug, Default)]
struct Account {
    limit: usize,
    /// `None` if this consumer cannot borrow.
    lender: Option<(Weak<Bank>, Consumer)>,
    /// Raises the limit. It shrinks as soon as charges are released.
    loan: AtomicUsize,
    used: AtomicUsize,
    peak: AtomicUsize,
    refusals: AtomicU64,
    waiters: AtomicUsize,
    released: Notify,
}

/// How much of a share a charge may fill.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Priority {
    /// The whole share.
    High,
    /// Seven eighths, so that large or slow clients never block small requests.
    Low,
}

/// Bytes charged to a consumer's share by one owner. Dropping it releases them.
#[derive(Debug)]
pub struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self::new(Shares::default())
    }
}

impl MemoryBudget {
    /// Creates an unused budget.
    #[must_use]
    pub fn new(shares: Shares) -> Self {
        Self::with_usage(shares, process::usage)
    }

    /// Like [`Self::new`], with another measurement of the process's memory.
    #[must_use]
    pub fn with_usage(shares: Shares, usage: fn() -> process::Usage) -> Self {
        let bank = Arc::new_cyclic(|bank| {
            let account = |consumer: Consumer| {
                let lender = (shares.allows_loans() && consumer.borrows()).then(|| (Weak::clone(bank), consumer));
                Arc::new(Account { limit: shares.get(consumer), lender, ..Account::default() })
            };
            Bank {
                accounts: Consumer::ALL.map(account),
                loans: Mutex::default(),
                usage,
                gate_refusals: RefusalCounters::default(),
            }
        });
        Self { bank }
    }

    fn account(&self, consumer: Consumer) -> &Arc<Account> {
        &self.bank.accounts[consumer as usize]
    }

    /// The consumer's share in bytes.
    #[must_use]
    pub fn limit(&self, consumer: Consumer) -> usize {
        self.account(consumer).limit
    }

    /// The bytes that the consumer holds.
    #[must_use]
    pub fn used(&self, consumer: Consumer) -> usize {
        self.account(consumer).used.load(Relaxed)
    }

    /// Whether the consumer has filled all but a sixteenth of its share, and could not borrow that much either.
    #[must_use]
    pub fn is_nearly_exhausted(&self, consumer: Consumer) -> bool {
        let account = self.account(consumer);
        let margin = account.limit / 16;
        let is_full = account.limit + account.loan.load(Relaxed) < account.used.load(Relaxed) + margin;
        is_full && !(account.lender.is_some() && self.bank.may_lend(consumer, margin))
    }

    /// The consumer's peak usage in bytes since process start.
    #[must_use]
    pub fn peak(&self, consumer: Consumer) -> usize {
        self.account(consumer).peak.load(Relaxed)
    }

    /// How many requests were refused because the consumer's share was exhausted.
    #[must_use]
    pub fn refusals(&self, consumer: Consumer) -> u64 {
        self.account(consumer).refusals.load(Relaxed)
    }

    /// Counts a request that was refused because the consumer's share was exhausted.
    pub fn count_refusal(&self, consumer: Consumer) {
        self.account(consumer).refusals.fetch_add(1, Relaxed);
        if let Some(refusal) = Refusal::of_share(consumer) {
            self.gate_refusals().count(refusal);
        }
    }

    /// The member's refusals of client requests, for any cause.
    #[must_use]
    pub fn gate_refusals(&self) -> &RefusalCounters {
        &self.bank.gate_refusals
    }

    /// Reports the usage of a consumer that enforces its own limit and holds no charges.
    pub fn record(&self, consumer: Consumer, bytes: usize) {
        let account = self.account(consumer);
        account.used.store(bytes, Relaxed);
        account.update_peak(bytes);
    }

    /// The bytes that the consumer may hold beyond its share.
    #[must_use]
    pub fn loan(&self, consumer: Consumer) -> usize {
        self.account(consumer).loan.load(Relaxed)
    }

    /// Borrows `bytes` for a consumer that holds no charges. Returns whether it got them.
    #[must_use]
    pub fn try_borrow(&self, consumer: Consumer, bytes: usize) -> bool {
        let _loans = self.bank.loans.lock().unwrap_or_else(PoisonError::into_inner);
        let is_granted = self.allows_loans(consumer) && self.bank.may_lend(consumer, bytes);
        if is_granted {
            self.account(consumer).loan.fetch_add(bytes, SeqCst);
        }
        is_granted
    }

    /// Returns everything that [`Self::try_borrow`] has lent.
    pub fn repay(&self, consumer: Consumer) {
        self.account(consumer).loan.store(0, SeqCst);
    }

    /// Whether the consumer's share is a floor, and not a ceiling.
    #[must_use]
    pub fn allows_loans(&self, consumer: Consumer) -> bool {
        self.account(consumer).lender.is_some()
    }

    /// A charge of zero bytes, to be grown.
    #[must_use]
    pub fn open(&self, consumer: Consumer) -> Charge {
        Charge { account: Arc::clone(self.account(consumer)), bytes: 0 }
    }

    /// Charges `bytes` if they fit now. A request larger than the share is capped at the share, so it fits when nothing
    /// else is charged.
    #[must_use]
    pub fn try_charge(&self, consumer: Consumer, bytes: usize) -> Option<Charge> {
        let mut charge = self.open(consumer);
        charge.try_grow(bytes.min(self.limit(consumer)), Priority::High).then_some(charge)
    }

    /// As [`Self::try_charge`], but waits until the bytes fit.
    pub async fn charge(&self, consumer: Consumer, bytes: usize) -> Charge {
        let mut charge = self.open(consumer);
        charge.grow(bytes.min(self.limit(consumer)), Priority::High).await;
        charge
    }
}

impl Bank {
    fn may_lend(&self, borrower: Consumer, bytes: usize) -> bool {
        let mut ledger = Ledger { unused_floors: 0, loans: 0, own_loan: 0 };
        for (consumer, account) in Consumer::ALL.into_iter().zip(&self.accounts) {
            let loan = account.loan.load(SeqCst);
            ledger.unused_floors += account.limit.saturating_sub(account.used.load(Relaxed).saturating_sub(loan));
            ledger.loans += loan;
            if consumer == borrower {
                ledger.own_loan = loan;
            }
        }
        ledger.may_lend(borrower, bytes, (self.usage)())
    }
}

impl Account {
    const fn limit(&self, priority: Priority) -> usize {
        match priority {
            Priority::High => self.limit,
            Priority::Low => self.limit - self.limit / 8,
        }
    }

    /// Adds `bytes` if they fit into the share and the current loan. Returns the usage before.
    fn try_add(&self, bytes: usize, priority: Priority) -> Option<usize> {
        let limit = self.limit(priority).saturating_add(self.loan.load(SeqCst));
        self.used.try_update(SeqCst, SeqCst, |used| used.checked_add(bytes).filter(|sum| *sum <= limit)).ok()
    }

    /// Like [`Self::try_add`], but first borrows the bytes that do not fit.
    fn borrow_and_add(&self, bytes: usize, priority: Priority) -> Option<usize> {
        let (bank, borrower) = self.lender.as_ref()?;
        let bank = bank.upgrade()?;
        let _loans = bank.loans.lock().unwrap_or_else(PoisonError::into_inner);
        let available = self.limit(priority) + self.loan.load(SeqCst);
        let missing = self.used.load(SeqCst).checked_add(bytes)?.saturating_sub(available);
        if 0 < missing && !bank.may_lend(*borrower, missing) {
            return None;
        }
        // The usage rises first, so that no other charge takes this loan.
        let before = self.used.fetch_add(bytes, SeqCst);
        self.loan.fetch_add(missing, SeqCst);
        Some(before)
    }

    /// Keeps as much of the loan as leaves the last eighth of the share to charges of high priority.
    fn repay(&self) {
        let Some(bank) = self.lender.as_ref().and_then(|(bank, _)| bank.upgrade()) else { return };
        let _loans = bank.loans.lock().unwrap_or_else(PoisonError::into_inner);
        self.loan.fetch_min(self.used.load(SeqCst).saturating_sub(self.limit(Priority::Low)), SeqCst);
    }

    fn update_peak(&self, used: usize) {
        // The load avoids writing to a shared cache line in the common case.
        if self.peak.load(Relaxed) < used {
            self.peak.fetch_max(used, Relaxed);
        }
    }
}

/// Decrements the waiter count on drop, including when the task is cancelled.
struct Waiter<'a>(&'a Account);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, SeqCst);
    }
}

impl Charge {
    /// The number of bytes charged.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The most that all charges of this priority may hold together, without a loan.
    #[must_use]
    pub fn limit(&self, priority: Priority) -> usize {
        self.account.limit(priority)
    }

    #[must_use]
    pub fn can_borrow(&self) -> bool {
        self.account.lender.is_some()
    }

    /// Adds `bytes` if they fit now.
    #[must_use]
    pub fn try_grow(&mut self, bytes: usize, priority: Priority) -> bool {
        let added = self.account.try_add(bytes, priority).or_else(|| self.account.borrow_and_add(bytes, priority));
        let Some(before) = added else { return bytes == 0 };
        self.account.update_peak(before + bytes);
        self.bytes += bytes;
        true
    }

    /// Adds `bytes`, waiting until they fit. The caller sets the timeout.
    pub async fn grow(&mut self, bytes: usize, priority: Priority) {
        if self.try_grow(bytes, priority) {
            return;
        }
        let account = Arc::clone(&self.account);
        account.waiters.fetch_add(1, SeqCst);
        let _waiter = Waiter(&account);
        loop {
            // Created before the attempt, so that a release in between is not missed.
            let released = account.released.notified();
            if self.try_grow(bytes, priority) {
                return;
            }
            released.await;
        }
    }

    /// Sets the charge to `bytes` even if they exceed the share, for an owner that enforces a limit of its own.
    pub fn set(&mut self, bytes: usize) {
        if bytes <= self.bytes {
            return self.shrink_to(bytes);
        }
        let additional = bytes - self.bytes;
        self.account.update_peak(self.account.used.fetch_add(additional, SeqCst) + additional);
        self.bytes = bytes;
    }

    /// Moves up to `bytes` to a new charge.
    #[must_use]
    pub fn split_off(&mut self, bytes: usize) -> Self {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Self { account: Arc::clone(&self.account), bytes }
    }

    /// Releases all but `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        if self.bytes <= bytes {
            return;
        }
        self.account.used.fetch_sub(self.bytes - bytes, SeqCst);
        self.bytes = bytes;
        if self.account.loan.load(SeqCst) > 0 {
            self.account.repay();
        }
        if self.account.waiters.load(SeqCst) > 0 {
            self.account.released.notify_waiters();
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    const REQUESTS: Consumer = Consumer::Requests;

    fn budget() -> MemoryBudget {
        MemoryBudget::new(Shares::default().with(REQUESTS, 800))
    }

    #[test]
    fn low_priority_leaves_an_eighth_and_other_consumers_are_unaffected() {
        let budget = budget();
        let mut low = budget.open(REQUESTS);
        assert!(low.try_grow(700, Priority::Low) && !low.try_grow(1, Priority::Low));
        let high = budget.try_charge(REQUESTS, 100);
        assert!(high.is_some() && budget.try_charge(REQUESTS, 1).is_none());
        assert!(budget.try_charge(Consumer::Probes, 1).is_some());
        drop((low, high));
        assert_eq!((budget.used(REQUESTS), budget.peak(REQUESTS)), (0, 800));
    }

    #[test]
    fn loans_leave_the_reserve_for_small_charges_and_are_repaid() {
        let shares = Shares::of(0).with(REQUESTS, 800).with(Consumer::Probes, 80);
        let usage = || process::Usage { used: 0, limit: 10_000 };
        assert!(!MemoryBudget::with_usage(shares, usage).open(REQUESTS).try_grow(701, Priority::Low));
        let budget = MemoryBudget::with_usage(shares.with_loans(), usage);
        let mut large = budget.open(REQUESTS);
        while large.try_grow(1, Priority::Low) {}
        assert_eq!(large.bytes(), 9_319, "its share, and what the floors leave below 88%");
        assert!(!budget.is_nearly_exhausted(REQUESTS));
        let small = budget.try_charge(REQUESTS, 100);
        assert!(small.is_some() && budget.try_charge(Consumer::Probes, 80).is_some());
        assert!(!budget.open(Consumer::Responses).try_grow(1_000, Priority::High));
        drop(large);
        assert!(budget.open(Consumer::Responses).try_grow(1_000, Priority::High));
        assert!(!budget.open(Consumer::Probes).try_grow(81, Priority::High), "probes do not borrow");
    }

    #[test]
    fn an_oversized_charge_waits_until_it_is_alone() {
        let budget = budget();
        let small = budget.try_charge(REQUESTS, 1);
        let (mut large, mut context) = (pin!(budget.charge(REQUESTS, 5_000)), Context::from_waker(Waker::noop()));
        assert!(large.as_mut().poll(&mut context).is_pending());
        assert_eq!(budget.account(REQUESTS).waiters.load(SeqCst), 1);
        drop(small);
        let charged = large.as_mut().poll(&mut context);
        assert!(charged.is_ready());
        assert_eq!((budget.used(REQUESTS), budget.account(REQUESTS).waiters.load(SeqCst)), (800, 0));
    }
}
