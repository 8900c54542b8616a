//! Leases in the store: the replicated lease table next to the key index, and the leader's lessor under its own lock.
//!
//! Apply updates the lessor while it holds the store's lock, so the two always agree. A renewal takes only the lessor's
//! lock, for one map lookup, so it needs no queue, wakeup or driver step.
//!
//! Lock order: the store's lock before the lessor's.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use detcd_core::apply::Write;
use detcd_core::ids::{LeaseId, Term};
use detcd_core::lease::{LeaseRow, LeaseTable, Lessor, LessorConfig, Renewal};
use detcd_proto::leasepb;
use prost::Message as _;
use tokio::sync::Notify;

use super::Store;
use super::backend::Backend;
use crate::clock::Instant;
use crate::mutants::mutated;

/// A member's lease configuration.
#[derive(Clone, Copy, Debug)]
pub struct LeaseSettings {
    /// The minimum TTL, in seconds.
    pub ttl_min: i64,
    /// How often the lessor checks its leases.
    pub tick: Duration,
    /// The lessor's intervals and rate limits.
    pub lessor_config: LessorConfig,
    /// The milliseconds that the lessor's clock counts per second. The simulator makes it drift.
    pub clock_rate: u32,
}

/// How often the remaining TTL of a long lease is checkpointed, in milliseconds, as in etcd.
const CHECKPOINT_INTERVAL: u64 = 300_000;
/// The longest interval between the lessor's checks, in milliseconds, as in etcd.
const TICK_MAX: u64 = 500;
/// The maximum revocation rate. etcd's is 1,000. Ticks are late under load, so this sustains about 10,000.
const REVOKES_PER_SECOND: u64 = 12_000;
/// The rate at which expiry deletes keys. Other writes wait while it does.
const REVOKED_KEYS_PER_SECOND: u64 = 40_000;
/// The maximum number of checkpoints per entry, as in etcd.
const CHECKPOINTS_MAX: usize = 1000;
/// The request timeout in milliseconds, excluding the two election timeouts that are added to it.
pub(crate) const REQUEST_TIMEOUT_MILLIS: u64 = 5_000;
/// The delay before a checkpoint, or a revocation that may already be in the log, is retried, in milliseconds, as in
/// etcd.
const RETRY_MILLIS: u64 = 3_000;

impl LeaseSettings {
    /// etcd's settings for this heartbeat interval and an election timeout of `election_ticks` heartbeats.
    #[must_use]
    pub fn new(heartbeat: Duration, election_ticks: u64) -> Self {
        let heartbeat = u64::try_from(heartbeat.as_millis()).unwrap_or(u64::MAX).max(1);
        let ttl_min = (3 * election_ticks / 2).saturating_mul(heartbeat).div_ceil(1000);
        let tick = heartbeat.min(TICK_MAX);
        let extension = election_ticks.saturating_mul(heartbeat);
        let per_tick = |rate: u64| usize::try_from(rate * tick / 1000).unwrap_or(usize::MAX);
        let lessor_config = LessorConfig {
            extension,
            stall_threshold: tick.saturating_add(heartbeat),
            grace: heartbeat,
            hold: REQUEST_TIMEOUT_MILLIS.saturating_add(extension.saturating_mul(2)),
            checkpoint_interval: CHECKPOINT_INTERVAL,
            retry: RETRY_MILLIS,
            revokes_max: per_tick(REVOKES_PER_SECOND),
            revoked_keys_max: per_tick(REVOKED_KEYS_PER_SECOND),
            checkpoints_max: CHECKPOINTS_MAX,
        };
        Self {
            ttl_min: i64::try_from(ttl_min).unwrap_or(i64::MAX),
            tick: Duration::from_millis(tick),
            lessor_config,
            clock_rate: 1000,
        }
    }
}

/// The number of buckets in the histogram of granted TTLs. Their upper bounds are powers of two, starting at 1 s.
pub const TTL_BUCKETS: usize = 24;

/// This member's lease counters since process start.
#[derive(Debug, Default)]
pub struct LeaseCounts {
    /// Leases granted by apply.
    pub granted: AtomicU64,
    /// Leases revoked by apply.
    pub revoked: AtomicU64,
    /// Renewals confirmed as the leader.
    pub renewed: AtomicU64,
    /// Expired leases that this member revoked as the leader.
    pub expired: AtomicU64,
    /// Granted TTLs of up to 1, 2, 4, … seconds. Not cumulative: a grant counts in the first bucket that fits, and in
    /// none if it is longer.
    pub ttl_buckets: [AtomicU64; TTL_BUCKETS],
    /// The sum of granted TTLs.
    pub ttl_seconds: AtomicU64,
}

impl LeaseCounts {
    fn on_granted(&self, ttl: i64) {
        self.granted.fetch_add(1, Ordering::Relaxed);
        let ttl = u64::try_from(ttl).unwrap_or(0);
        self.ttl_seconds.fetch_add(ttl, Ordering::Relaxed);
        if let Some(bucket) = self.ttl_buckets.iter().enumerate().find(|(exponent, _)| ttl <= 1 << exponent) {
            bucket.1.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The member's lessor, with its settings, counters and clock.
#[derive(Debug)]
pub(super) struct LessorState {
    pub(super) settings: LeaseSettings,
    lessor: Mutex<Lessor>,
    counts: LeaseCounts,
    /// Notified on every grant.
    granted: Notify,
    /// The zero point of the lessor's clock.
    epoch: Instant,
}

impl LessorState {
    pub(super) fn new(settings: LeaseSettings) -> Self {
        let lessor = Mutex::new(Lessor::new(settings.lessor_config));
        Self { settings, lessor, counts: LeaseCounts::default(), granted: Notify::new(), epoch: Instant::now() }
    }

    fn now(&self) -> u64 {
        (self.epoch.elapsed() * self.settings.clock_rate).as_secs()
    }

    fn lessor(&self) -> MutexGuard<'_, Lessor> {
        self.lessor.lock().expect("a panic aborts the process")
    }

    /// Applies a write from an entry of `term` to `table` and the lessor. The caller holds the store's lock.
    pub(super) fn on_write(&self, table: &mut LeaseTable, write: &Write, term: Term) {
        match write {
            Write::Lease(row) => {
                let mut lessor = self.lessor();
                if table.get(row.id).is_none() {
                    self.counts.on_granted(row.ttl);
                    lessor.on_granted(row.id, term, self.now());
                }
                lessor.on_lease(*row, self.now());
                self.granted.notify_one();
            }
            Write::LeaseRemoved(id) => {
                self.counts.revoked.fetch_add(1, Ordering::Relaxed);
                self.lessor().on_removed(*id);
            }
            _ => {}
        }
        if mutated!(AttachmentKept) && matches!(write, Write::Row { kv, .. } if kv.lease == LeaseId(0)) {
            return;
        }
        table.on_write(write);
    }
}

impl<B: Backend> Store<B> {
    #[must_use]
    pub fn lease_key_count(&self, lease: LeaseId) -> usize {
        self.read().leases.key_count(lease)
    }

    #[must_use]
    pub fn lease_settings(&self) -> &LeaseSettings {
        &self.shared.lessor.settings
    }

    #[must_use]
    pub fn lease_counts(&self) -> &LeaseCounts {
        &self.shared.lessor.counts
    }

    /// Looks up a lease.
    #[must_use]
    pub fn lease(&self, id: LeaseId) -> Option<LeaseRow> {
        self.read().leases.get(id)
    }

    /// Up to `max` keys of a lease after `after`, in key order.
    #[must_use]
    pub fn lease_keys(&self, id: LeaseId, after: Option<&[u8]>, max: usize) -> Vec<Bytes> {
        self.read().leases.keys(id, after, max)
    }

    /// Up to `max` of the leases that have a checkpoint.
    #[must_use]
    pub fn checkpointed_leases(&self, max: usize) -> Vec<LeaseId> {
        self.read().leases.checkpointed(max)
    }

    /// All leases, sorted by expiry on the leader and by ID on other members.
    #[must_use]
    pub fn leases(&self) -> Vec<LeaseId> {
        let by_deadline = if self.is_primary_lessor() { self.shared.lessor.lessor().by_deadline() } else { None };
        by_deadline.unwrap_or_else(|| self.read().leases.rows().map(|row| row.id).collect())
    }

    /// A lease's remaining TTL in milliseconds. `None` if it does not exist or this member is not the primary lessor.
    #[must_use]
    pub fn lease_remaining_millis(&self, id: LeaseId) -> Option<u64> {
        if !self.is_primary_lessor() {
            return None;
        }
        self.with_lessor(|lessor, now| lessor.remaining(id, now))
    }

    /// Whether this member is the primary lessor, which tracks lease expiry as the leader.
    ///
    /// A deposed leader's lessor is demoted only at its next tick. It stops counting once an entry of a later term is
    /// applied, because it lacks that term's renewals, and the leases that came with a snapshot.
    #[must_use]
    pub fn is_primary_lessor(&self) -> bool {
        let applied_term = self.applied().term;
        self.shared.lessor.lessor().leading() == Some(applied_term)
    }

    /// Tries to renew leases. Returns `None` unless the lessor is promoted in `term`. See [`Renewal`].
    #[must_use]
    pub fn renew_leases(&self, term: Term, ids: &[LeaseId]) -> Option<Vec<Renewal>> {
        self.with_lessor(|lessor, now| {
            (lessor.leading() == Some(term)).then(|| ids.iter().map(|id| lessor.renew(*id, now)).collect())
        })
    }

    /// Tries to renew a lease without a new confirmation. Returns `None` unless [`Lessor::is_confirmed`].
    #[must_use]
    pub fn renew_lease_if_confirmed(&self, term: Term, id: LeaseId) -> Option<Renewal> {
        self.with_lessor(|lessor, now| lessor.is_confirmed(term, now).then(|| lessor.renew(id, now)))
    }

    /// The lessor's clock, in milliseconds. A leadership confirmation is valid from the time at which it was requested.
    #[must_use]
    pub fn lease_time(&self) -> u64 {
        self.shared.lessor.now()
    }

    /// A ReadIndex request sent at `requested_at` confirmed leadership in `term`, and its index is applied.
    pub fn on_leadership_confirmed(&self, term: Term, requested_at: u64) {
        let state = self.read();
        let lessor_state = &self.shared.lessor;
        let mut lessor = lessor_state.lessor();
        if lessor.on_leadership_confirmed(term, requested_at) {
            lessor.promote(term, requested_at, lessor_state.now(), state.leases.rows());
        }
    }

    /// Waits until a lease is granted. Returns immediately if one was granted since the last call. Supports only one
    /// waiter.
    pub(crate) async fn lease_granted(&self) {
        self.shared.lessor.granted.notified().await;
    }

    /// Like [`Self::with_lessor`], with access to the lease table.
    pub(crate) fn with_lessor_and_table(&self, action: impl FnOnce(&mut Lessor, &LeaseTable, u64)) {
        let state = self.read();
        self.with_lessor(|lessor, now| action(lessor, &state.leases, now));
    }

    /// Calls `action` with the locked lessor and its current time. The closure must not access the store, because of
    /// the lock order.
    pub(crate) fn with_lessor<T>(&self, action: impl FnOnce(&mut Lessor, u64) -> T) -> T {
        let lessor_state = &self.shared.lessor;
        let mut lessor = lessor_state.lessor();
        action(&mut lessor, lessor_state.now())
    }
}

/// The key of a lease's row.
#[must_use]
pub fn lease_key(id: LeaseId) -> Bytes {
    Bytes::copy_from_slice(&id.0.to_be_bytes())
}

/// The value of a lease's row, `leasepb.Lease`.
#[must_use]
pub fn encode_lease(row: &LeaseRow) -> Bytes {
    leasepb::Lease { id: row.id.0, ttl: row.ttl, remaining_ttl: row.remaining }.encode_to_vec().into()
}

/// Decodes a lease's row.
///
/// # Errors
/// A description of why the row is invalid.
pub fn decode_lease(key: &[u8], value: &[u8]) -> Result<LeaseRow, String> {
    let lease = leasepb::Lease::decode(value).map_err(|error| error.to_string())?;
    let row = LeaseRow { id: LeaseId(lease.id), ttl: lease.ttl, remaining: lease.remaining_ttl };
    if lease_key(row.id) == key { Ok(row) } else { Err("the lease ID does not match the key".to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_settings_follow_the_raft_timers() {
        let settings = |heartbeat, ticks| {
            let LeaseSettings { ttl_min, tick, lessor_config, .. } =
                LeaseSettings::new(Duration::from_millis(heartbeat), ticks);
            (ttl_min, tick.as_millis(), lessor_config.extension, lessor_config.revokes_max)
        };
        assert_eq!(settings(100, 10), (2, 100, 1_000, 1_200));
        assert_eq!(settings(1_000, 5), (7, 500, 5_000, 6_000));
        assert_eq!(settings(100, 6), (1, 100, 600, 1_200));
    }

    #[cfg(not(madsim))]
    #[tokio::test]
    async fn deposed_lessor_reports_no_ttl_after_an_entry_of_a_later_term() {
        use detcd_core::ids::Index;

        let settings = LeaseSettings::new(Duration::from_millis(100), 10);
        let store = Store::load(crate::store::memory::MemoryBackend::default(), settings).await.unwrap();
        let lease = LeaseRow { id: LeaseId(1), ttl: 60, remaining: 0 };
        store.apply_writes(vec![Write::Lease(lease)], &[], Index(1), Term(3));
        store.with_lessor(|lessor, _| lessor.on_leader_term(Some(Term(3))));
        store.on_leadership_confirmed(Term(3), 0);
        assert!(store.is_primary_lessor() && store.lease_remaining_millis(lease.id).is_some());
        store.apply_writes(Vec::new(), &[], Index(2), Term(4));
        assert_eq!((store.is_primary_lessor(), store.lease_remaining_millis(lease.id)), (false, None));
        assert_eq!(store.leases(), [lease.id]);
    }

    #[test]
    fn default_lease_limits_are_the_documented_ones() {
        let LeaseSettings { tick, lessor_config, .. } = LeaseSettings::new(Duration::from_millis(100), 10);
        let ticks_per_second = 1_000 / tick.as_millis() as usize;
        assert_eq!(lessor_config.revoked_keys_max * ticks_per_second, 40_000);
        assert_eq!(lessor_config.checkpoint_interval, 5 * 60 * 1_000);
    }

    #[test]
    fn grant_is_counted_in_its_ttl_bucket() {
        let counts = LeaseCounts::default();
        for ttl in [1, 2, 3, 8_388_608, 8_388_609] {
            counts.on_granted(ttl);
        }
        let buckets = counts.ttl_buckets.each_ref().map(|bucket| bucket.load(Ordering::Relaxed));
        assert_eq!((&buckets[..3], buckets[TTL_BUCKETS - 1], buckets.iter().sum()), (&[1, 1, 1][..], 1, 4));
        assert_eq!(counts.granted.load(Ordering::Relaxed), 5);
    }

    #[test]
    fn lease_row_encoding_matches_etcd() {
        let row = LeaseRow { id: LeaseId(-2), ttl: 60, remaining: 7 };
        let bytes = encode_lease(&row);
        assert_eq!(bytes.as_ref(), b"\x08\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01\x10\x3c\x18\x07");
        assert_eq!(lease_key(row.id).as_ref(), b"\xff\xff\xff\xff\xff\xff\xff\xfe");
        assert_eq!(decode_lease(&lease_key(row.id), &bytes), Ok(row));
        assert_eq!(decode_lease(&lease_key(LeaseId(1)), &bytes), Err("the lease ID does not match the key".to_owned()));
        assert!(decode_lease(&lease_key(row.id), b"\xff").is_err());
    }
}
