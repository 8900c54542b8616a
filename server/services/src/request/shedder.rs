//! Runs the [load shedding policies](detcd_core::overload), and records whose requests they reject.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use detcd_core::admission::{Outcome, Refusal};
use detcd_core::overload::backlog::Unread;
use detcd_core::overload::lists::ListTurns;
pub use detcd_core::overload::writes::Method;
use detcd_core::overload::writes::{LogRound, Memory, Slot, TICK_INTERVAL, Verdict, Write, WriteQueue};
use detcd_core::overload::{RequestId, TIMEOUT_MAX};
use detcd_core::policy::{Policies, Policy};
use detcd_io::clock::Instant;
use detcd_io::codec::entry::{self, Field};
use detcd_io::coop;
use detcd_io::handle::DriverHandle;
use detcd_io::memory::{Consumer, MemoryBudget};
use futures_util::future::select;
use tokio::sync::{Notify, oneshot, watch};
use tonic::{Request, Status};

use super::timeline::Timeline;
use super::{refusal, timeout};
use crate::task;

/// How long after a rejection its host is still named. Longer than the usual scrape intervals.
const REPORT_PERIOD: Duration = Duration::from_mins(1);
/// The most hosts that are named at once. The heaviest are rejected most often, so they probably come first.
const HOSTS_MAX: usize = 32;
const UNKNOWN_CLIENT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// Where a rejected request has waited.
#[derive(Clone, Copy, Debug)]
pub enum Queue {
    Connection,
    Writes,
    Lists,
}

impl Queue {
    pub const ALL: [Self; 3] = [Self::Connection, Self::Writes, Self::Lists];

    #[must_use]
    pub const fn name(self) -> &'static str {
        ["connection", "writes", "lists"][self as usize]
    }

    #[must_use]
    pub const fn refusal(self) -> Refusal {
        match self {
            Self::Connection => Refusal::ConnectionQueue,
            Self::Writes => Refusal::WriteQueue,
            Self::Lists => Refusal::ListQueue,
        }
    }
}

/// The shortest TTL that a connection has renewed. It is an extension of the connection's keep-alive requests.
#[derive(Clone, Debug)]
pub struct RenewedTtl {
    seconds: Arc<AtomicU64>,
}

impl Default for RenewedTtl {
    fn default() -> Self {
        Self { seconds: Arc::new(AtomicU64::new(u64::MAX)) }
    }
}

impl RenewedTtl {
    pub(crate) fn on_renewed(&self, ttl_seconds: i64) {
        // An expired lease has a TTL of 0.
        if let Ok(seconds @ 1..) = u64::try_from(ttl_seconds) {
            self.seconds.fetch_min(seconds, Ordering::Relaxed);
        }
    }

    /// Renewals wait behind the connection's unread requests. Clients send them with two thirds of the TTL left.
    fn unread_timeout(&self) -> Duration {
        Duration::from_secs(self.seconds.load(Ordering::Relaxed)) / 2
    }
}

/// What is known of a request before its message is read.
#[derive(Clone, Copy, Debug)]
pub struct Head {
    pub method: Method,
    pub timeout: Option<Duration>,
    pub unread: Option<Unread>,
}

/// A client's request that may be shed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sheddable {
    connection: SocketAddr,
    deadline: Option<Instant>,
}

impl Sheddable {
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        let extensions = request.extensions();
        let deadline = timeout::of(request.metadata().as_ref()).map(|timeout| {
            let waited = extensions.get::<Unread>().map_or(Duration::ZERO, |unread| unread.waited);
            extensions.get().map_or_else(Instant::now, Timeline::started) + timeout.saturating_sub(waited)
        });
        Self { connection: extensions.get().copied().unwrap_or(UNKNOWN_CLIENT), deadline }
    }
}

/// The request timeout of a write. It restarts whenever a proposal is applied while the write waits in the queue,
/// because it is meant to detect a cluster that makes no progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteTimer {
    pub(crate) since: Instant,
    pub(crate) timeout: Duration,
}

impl WriteTimer {
    pub(crate) fn remaining(self) -> Duration {
        self.timeout.saturating_sub(self.since.elapsed())
    }
}

/// A read that may need several steps.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LargeRead {
    request: Option<Sheddable>,
    /// Assigned at its first turn.
    id: Option<RequestId>,
}

impl LargeRead {
    pub(crate) const fn of(request: Option<Sheddable>) -> Self {
        Self { request, id: None }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Rejections {
    /// The count and the last time, for the hosts with a recent rejection.
    pub hosts: BTreeMap<IpAddr, (u64, Instant)>,
}

impl Rejections {
    fn expire(&mut self, now: Instant) {
        self.hosts.retain(|_, (_, last)| now < *last + REPORT_PERIOD);
    }
}

#[derive(Debug)]
pub struct Shedder {
    is_enabled: bool,
    epoch: Instant,
    request_timeout: Duration,
    memory: MemoryBudget,
    numbers: AtomicU64,
    writes: Mutex<WriteQueue<oneshot::Sender<Verdict>>>,
    poll_wakeup: Notify,
    is_polling: AtomicBool,
    lists: Mutex<ListTurns<oneshot::Sender<()>>>,
    rejections: Mutex<Rejections>,
}

/// A write that waits or is in flight. Dropping it unfinished reports that its caller has left.
pub(crate) struct PendingWrite<'a> {
    shedder: &'a Shedder,
    /// `None` once it is finished.
    id: Option<RequestId>,
    slot: Slot,
}

impl PendingWrite<'_> {
    pub(crate) fn finish(mut self, outcome: Outcome) {
        self.id = None;
        self.shedder.advance_writes(|writes, now| match outcome {
            Outcome::Applied => writes.on_applied(now, self.slot),
            Outcome::NotProposed | Outcome::Unknown => writes.on_failed(now, self.slot),
        });
    }
}

impl Drop for PendingWrite<'_> {
    /// Leaves the probe to the next poll, because the other writes of a closed connection are about to leave too.
    fn drop(&mut self) {
        if let Some(id) = self.id {
            lock(&self.shedder.writes).cancel(id);
        }
    }
}

/// Leaves a queue even if the request is cancelled.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

fn limit(timeout: Option<Duration>) -> Duration {
    timeout.map_or(TIMEOUT_MAX, |timeout| timeout.min(TIMEOUT_MAX))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

impl Shedder {
    pub(crate) fn new(request_timeout: Duration, memory: MemoryBudget, policies: Policies) -> Self {
        let (numbers, writes, poll_wakeup, is_polling, lists, rejections) = Default::default();
        Self {
            is_enabled: policies.is_enabled(Policy::LoadShedding),
            epoch: Instant::now(),
            request_timeout,
            memory,
            numbers,
            writes,
            poll_wakeup,
            is_polling,
            lists,
            rejections,
        }
    }

    /// Whether requests may be queued and shed. Large reads take turns either way.
    pub const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Ticks the write queue while it needs that, because no proposal in flight may ever complete.
    pub async fn run(self: Arc<Self>, driver: DriverHandle) {
        while !driver.is_closed() {
            select(pin!(self.poll_wakeup.notified()), pin!(driver.stopped())).await;
            let mut needs_tick = true;
            while needs_tick {
                self.is_polling.store(0 < self.waiting_writes(), Ordering::Relaxed);
                tokio::time::sleep(TICK_INTERVAL).await;
                self.advance_writes(|writes, now| needs_tick = writes.on_tick(now, driver.state().log_round()));
                if driver.state().leader().is_some()
                    && let Some(slot) = lock(&self.writes).poll_noop_probe(self.epoch.elapsed())
                {
                    task::spawn(Arc::clone(&self).probe_with_noop(driver.clone(), slot));
                }
            }
            self.is_polling.store(false, Ordering::Relaxed);
        }
    }

    /// Holds heavy writers back whenever `starvation` is true. Ends with its sender.
    pub async fn prioritize_watches(self: Arc<Self>, mut starvation: watch::Receiver<bool>) {
        while starvation.changed().await.is_ok() {
            let are_starved = *starvation.borrow_and_update();
            self.advance_writes(|writes, now| writes.on_watches(now, are_starved));
        }
    }

    /// A probe can be lost too, so several may be in flight. Their interval and timeout limit them to about 50.
    async fn probe_with_noop(self: Arc<Self>, driver: DriverHandle, slot: Slot) {
        let ticket = driver.ticket();
        let proposal = driver.propose(ticket, entry::encode_noop(ticket));
        if matches!(tokio::time::timeout(self.request_timeout, proposal).await, Ok(Ok(_))) {
            // If the write was only slow, its own task must report first, or its latency would not be measured.
            tokio::time::sleep(TICK_INTERVAL).await;
            self.advance_writes(|writes, now| writes.on_failed(now, slot));
        }
    }

    /// Call this regularly. A member without writes of its own then knows of slow syncs before its next burst arrives.
    pub(crate) fn observe_log(&self, log_round: LogRound) {
        lock(&self.writes).observe(self.epoch.elapsed(), log_round);
    }

    /// Takes no lock, and may be out of date.
    pub fn has_waiting_writes(&self) -> bool {
        self.is_polling.load(Ordering::Relaxed)
    }

    pub fn waiting_writes(&self) -> u64 {
        lock(&self.writes).waiting()
    }

    pub fn held_writes(&self) -> u64 {
        lock(&self.writes).held_writes()
    }

    pub fn rejections(&self) -> Rejections {
        let mut rejections = lock(&self.rejections);
        rejections.expire(Instant::now());
        rejections.clone()
    }

    /// Decides from its headers alone whether to reject a request, and counts that rejection.
    pub fn sheds(&self, client: SocketAddr, renewed: &RenewedTtl, head: Head) -> bool {
        let Head { method, unread, .. } = head;
        let (now, timeout) = (self.epoch.elapsed(), limit(head.timeout));
        let unread_timeout = timeout.min(renewed.unread_timeout());
        if unread.is_some_and(|unread| lock(&self.writes).sheds_unread(now, client, unread, unread_timeout, method)) {
            self.record(Queue::Connection, client);
            return true;
        }
        let left = timeout.saturating_sub(unread.map_or(Duration::ZERO, |unread| unread.waited));
        let sheds = method == Method::Write && lock(&self.writes).sheds(now, client, left);
        if sheds {
            self.record(Queue::Writes, client);
        }
        sheds
    }

    /// Waits until a write may be proposed. Returns `None` if it times out.
    pub(crate) async fn admit_write(
        &self,
        request: Sheddable,
        field: Field,
        bytes: usize,
        log_round: LogRound,
        timer: &mut WriteTimer,
    ) -> Option<Result<PendingWrite<'_>, Status>> {
        let (id, now) = (self.new_id(request.connection), Instant::now());
        let timeout = limit(request.deadline.map(|deadline| deadline.saturating_duration_since(now)));
        let memory = if self.memory.is_nearly_exhausted(Consumer::Requests) { Memory::Low } else { Memory::Enough };
        let verdict = {
            let is_lease = matches!(field, Field::LeaseGrant | Field::LeaseRevoke);
            let write = Write { id, bytes: bytes as u64, arrived: now - self.epoch, timeout, is_lease };
            let mut writes = lock(&self.writes);
            writes.observe(write.arrived, log_round);
            let verdict = writes.admit(write, memory).ok_or_else(|| {
                let (sender, receiver) = oneshot::channel();
                writes.wait(write, sender);
                receiver
            });
            if writes.start_ticks(write.arrived) {
                self.poll_wakeup.notify_one();
            }
            verdict
        };
        let mut pending = PendingWrite { shedder: self, id: Some(id), slot: Slot::default() };
        let verdict = match verdict {
            Ok(verdict) => verdict,
            // Boxed, so that it does not enlarge the future of every write.
            Err(receiver) => Box::pin(self.wait_for_verdict(receiver, timer)).await?,
        };
        match verdict {
            Verdict::Propose(slot) => {
                pending.slot = slot;
                Some(Ok(pending))
            }
            Verdict::Reject => {
                self.record(Queue::Writes, id.connection);
                Some(Err(refusal::status_of(Refusal::WriteQueue)))
            }
        }
    }

    async fn wait_for_verdict(
        &self,
        mut receiver: oneshot::Receiver<Verdict>,
        timer: &mut WriteTimer,
    ) -> Option<Verdict> {
        loop {
            let result = tokio::time::timeout(timer.remaining(), &mut receiver).await;
            timer.since = timer.since.max(self.epoch + lock(&self.writes).progressed_at());
            match result {
                Ok(verdict) => return Some(verdict.expect("only a verdict or a cancellation removes a waiter")),
                Err(_) if timer.remaining().is_zero() => return None,
                Err(_) => {}
            }
        }
    }

    /// Reports an event to the write queue, and passes its verdicts on to the writes that wait.
    fn advance_writes(&self, report: impl FnOnce(&mut WriteQueue<oneshot::Sender<Verdict>>, Duration)) {
        let now = self.epoch.elapsed();
        let mut writes = lock(&self.writes);
        report(&mut writes, now);
        while let Some((waiter, verdict)) = writes.poll(now) {
            let _ = waiter.send(verdict);
        }
    }

    /// Yields between two steps of a read. The turn ends before the step, which may block on the disk.
    pub(crate) async fn next_turn(&self, read: &mut LargeRead) -> Result<(), Status> {
        let may_be_shed = self.is_enabled && read.id.is_none();
        let deadline = read.request.and_then(|request| request.deadline).filter(|_| may_be_shed);
        let connection = read.request.map_or(UNKNOWN_CLIENT, |request| request.connection);
        let (id, arrived) = (*read.id.get_or_insert_with(|| self.new_id(connection)), Instant::now());
        let (sender, receiver) = oneshot::channel();
        let must_wait = lock(&self.lists).enter(id, sender).is_none();
        let _guard = OnDrop(|| {
            let _ = lock(&self.lists).leave(id).map(|next| next.send(()));
        });
        if must_wait {
            let _ = receiver.await;
            let timeout = deadline.map(|deadline| deadline.saturating_duration_since(arrived));
            if timeout.is_some_and(|timeout| lock(&self.lists).is_too_late(arrived.elapsed(), timeout)) {
                self.record(Queue::Lists, connection);
                return Err(refusal::status_of(Refusal::ListQueue));
            }
        }
        coop::yield_now().await;
        Ok(())
    }

    fn new_id(&self, connection: SocketAddr) -> RequestId {
        RequestId { connection, number: self.numbers.fetch_add(1, Ordering::Relaxed) }
    }

    fn record(&self, queue: Queue, client: SocketAddr) {
        assert!(self.is_enabled, "a request was shed although load shedding is disabled");
        self.memory.gate_refusals().count(queue.refusal());
        let (host, now, mut rejections) = (client.ip().to_canonical(), Instant::now(), lock(&self.rejections));
        if let Some((count, last)) = rejections.hosts.get_mut(&host).filter(|(_, last)| now < *last + REPORT_PERIOD) {
            (*count, *last) = (*count + 1, now);
            return;
        }
        rejections.expire(now);
        if rejections.hosts.len() < HOSTS_MAX {
            rejections.hosts.insert(host, (1, now));
            let hint = "reduce this client's load, or give the members more CPU or faster disks";
            tracing::warn!(remote = %client, queue = queue.name(), hint, "this member is overloaded; shedding requests");
        }
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn named_hosts_are_limited_and_expire() {
        let shedder = Shedder::new(Duration::MAX, MemoryBudget::default(), Policies::ALL_ENABLED);
        (0..100).for_each(|host| shedder.record(Queue::Writes, SocketAddr::from(([10, 0, 0, host], 1))));
        assert_eq!(shedder.rejections().hosts.len(), HOSTS_MAX);
        tokio::time::advance(REPORT_PERIOD).await;
        shedder.record(Queue::Lists, UNKNOWN_CLIENT);
        assert_eq!(shedder.rejections().hosts.len(), 1);
        assert_eq!(Queue::ALL.map(|queue| shedder.memory.gate_refusals().get(queue.refusal())), [0, 100, 1]);
    }

    #[test]
    fn unread_requests_wait_for_at_most_half_of_the_shortest_renewed_ttl() {
        let renewed = RenewedTtl::default();
        assert!(TIMEOUT_MAX < renewed.unread_timeout());
        [60, 10, 0, -1, 30].into_iter().for_each(|ttl| renewed.on_renewed(ttl));
        assert_eq!(renewed.unread_timeout(), Duration::from_secs(5));
    }
}
