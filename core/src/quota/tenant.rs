//! Tenants: key prefixes with quotas on bytes, keys and request rate. Tracks their usage and admits their requests.
//!
//! A quota is stored as a key under [`QUOTAS`], so it is replicated and backed up like any other key, even by members
//! that run etcd. A key counts towards every tenant whose prefix it has. Invariant: quotas are checked before a request
//! is proposed and never when it is applied, so they cannot make members diverge.

use alloc::collections::BTreeMap;
use core::ops::Bound::{Included, Unbounded};
use core::ops::{Add, Sub};
use core::time::Duration;

use bytes::Bytes;

/// A quota's key is this followed by the tenant's prefix. These keys belong to no tenant.
pub const QUOTAS: &[u8] = b"/_detcd/quota/";
/// The maximum number of tenants. Each one adds metric series.
pub const TENANTS_MAX: usize = 1_024;

/// A tenant may send this much time's worth of requests in one burst.
const BURST: Duration = Duration::from_secs(1);
/// A burst is paced at twice the rate, or at one request per this interval if that is faster, so that other clients do
/// not queue behind all of it.
const BURST_INTERVAL_MAX: Duration = Duration::from_millis(1);
/// The interval between two rejections of one tenant, and the maximum delay of a rejection. Without them, clients that
/// retry immediately could saturate the CPUs with rejected requests.
const REJECTION_INTERVAL: Duration = Duration::from_millis(5);
const REJECTION_DELAY_MAX: Duration = Duration::from_secs(1);

/// A tenant's limits. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Quota {
    /// Bytes of live keys and their values.
    pub bytes: Option<u64>,
    /// Live keys.
    pub keys: Option<u64>,
    /// Requests per second, per member.
    pub rate: Option<u64>,
}

/// The resource that a quota limits.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Resource {
    /// [`Quota::bytes`].
    Bytes,
    /// [`Quota::keys`].
    Keys,
    /// [`Quota::rate`].
    Rate,
}

impl Resource {
    /// All resources, in the order of their discriminants.
    pub const ALL: [Self; 3] = [Self::Bytes, Self::Keys, Self::Rate];

    /// The name used in metrics and server logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        ["bytes", "keys", "rate"][self as usize]
    }
}

/// An amount of data, or a delta.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Usage {
    /// Bytes of keys and values.
    pub bytes: i64,
    pub keys: i64,
}

impl Usage {
    /// The usage of one key.
    #[must_use]
    pub const fn of(key: &[u8], value: &[u8]) -> Self {
        Self { bytes: (key.len() + value.len()) as i64, keys: 1 }
    }

    /// The field-wise maximum.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self { bytes: self.bytes.max(other.bytes), keys: self.keys.max(other.keys) }
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, keys: self.keys + other.keys }
    }
}

impl Sub for Usage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { bytes: self.bytes - other.bytes, keys: self.keys - other.keys }
    }
}

/// One prefix with a quota.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Tenant {
    pub quota: Quota,
    /// The number of requests that this member has admitted.
    pub admitted: u64,
    /// The number of requests that this member has rejected, indexed by [`Resource`].
    pub refused: [u64; 3],
    used: Usage,
    /// The revision since which `used` is an estimate. Cleared by a recount.
    inexact_since: Option<i64>,
    /// The time by which the rate limit covers all requests admitted so far.
    covered_at: Duration,
    /// The earliest time at which the next request may proceed.
    next_slot: Duration,
    last_rejection: Duration,
}

impl Tenant {
    /// The tenant's usage, or `None` while it is being counted.
    #[must_use]
    pub fn used(&self) -> Option<Usage> {
        self.inexact_since.is_none().then_some(self.used)
    }

    /// The time by which the rate limit would cover one more request.
    fn due(&self, now: Duration) -> Duration {
        match self.quota.rate {
            None => now,
            Some(0) => Duration::MAX,
            Some(rate) => self.covered_at.max(now) + Duration::from_nanos(1_000_000_000 / rate),
        }
    }

    /// Charges one request. Returns how long it must wait before it proceeds.
    fn charge(&mut self, now: Duration) -> Duration {
        let due = self.due(now);
        let slot = self.next_slot.max(now);
        self.next_slot = slot + BURST_INTERVAL_MAX.min(due.saturating_sub(self.covered_at.max(now)) / 2);
        self.covered_at = due;
        self.admitted += 1;
        slot - now
    }

    /// The quota that a request would exceed. A request without growth passes the size quotas, so a tenant that is over
    /// quota can get back under it.
    fn exceeded_resource(&self, growth: Usage, reserved: Usage, now: Duration) -> Option<Resource> {
        let projected = self.used + reserved + growth;
        let exceeds = |amount, limit: Option<u64>| limit.is_some_and(|limit| i128::from(limit) < i128::from(amount));
        if now + BURST < self.due(now) {
            Some(Resource::Rate)
        } else if growth.keys > 0 && exceeds(projected.keys, self.quota.keys) {
            Some(Resource::Keys)
        } else {
            (growth.bytes > 0 && exceeds(projected.bytes, self.quota.bytes)).then_some(Resource::Bytes)
        }
    }
}

/// The tenants that a request touches, with the maximum growth for each.
pub type Demand = BTreeMap<Bytes, Usage>;

/// The quota that a request exceeds.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Exceeded {
    /// The tenant's prefix.
    pub prefix: Bytes,
    pub resource: Resource,
}

/// A count of a tenant's keys that runs concurrently with writes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct UsageCount {
    /// The tenant's prefix.
    pub prefix: Bytes,
    /// The revision at which to count.
    pub revision: i64,
    /// The estimated usage at that revision.
    assumed: Usage,
}

/// One member's view of all tenants.
#[derive(Clone, Debug, Default)]
pub struct Tenants {
    by_prefix: BTreeMap<Bytes, Tenant>,
    /// Capacity reserved for admitted writes that are still in flight. A reservation outlives the removal of its quota.
    reserved: Demand,
    /// The revision of the changes being reported.
    revision: i64,
}

impl Tenants {
    /// All tenants, by prefix.
    #[must_use]
    pub const fn all(&self) -> &BTreeMap<Bytes, Tenant> {
        &self.by_prefix
    }

    /// Whether the tenant limit allows a quota for this prefix.
    #[must_use]
    pub fn has_capacity_for(&self, prefix: &[u8]) -> bool {
        self.by_prefix.len() < TENANTS_MAX || self.by_prefix.contains_key(prefix)
    }

    /// The prefixes of the tenants that `key` counts towards, longest first.
    pub fn prefixes_of(&self, key: &[u8]) -> impl Iterator<Item = &Bytes> {
        let mut rest = (!key.starts_with(QUOTAS)).then_some(key);
        core::iter::from_fn(move || {
            loop {
                let start = rest?;
                let (prefix, _) = self.by_prefix.range::<[u8], _>((Unbounded, Included(start))).next_back()?;
                let shared = &start[..prefix.iter().zip(start).take_while(|(a, b)| a == b).count()];
                if shared.len() == prefix.len() {
                    rest = shared.split_last().map(|(_, shorter)| shorter);
                    return Some(prefix);
                }
                rest = Some(shared);
            }
        })
    }

    /// Sets the revision of the changes that are reported next.
    pub const fn on_revision(&mut self, revision: i64) {
        self.revision = revision;
    }

    /// A quota was set or removed.
    pub fn on_quota(&mut self, prefix: &[u8], quota: Option<Quota>) {
        let Some(quota) = quota else {
            self.by_prefix.remove(prefix);
            return;
        };
        let new = Tenant { inexact_since: Some(self.revision), ..Tenant::default() };
        self.by_prefix.entry(Bytes::copy_from_slice(prefix)).or_insert(new).quota = quota;
    }

    /// Records a change in a tenant's usage, which is an estimate unless `is_exact` is set.
    pub fn on_change(&mut self, prefix: &[u8], change: Usage, is_exact: bool) {
        let Some(tenant) = self.by_prefix.get_mut(prefix) else { return };
        tenant.used = tenant.used + change;
        if !is_exact {
            tenant.inexact_since = Some(self.revision);
        }
    }

    /// The count for the tenant that has waited longest. At most one count may run at a time.
    #[must_use]
    pub fn next_count(&self) -> Option<UsageCount> {
        let waiting = self.by_prefix.iter().filter(|(_, tenant)| tenant.inexact_since.is_some());
        let (prefix, tenant) = waiting.min_by_key(|(_, tenant)| tenant.inexact_since)?;
        Some(UsageCount { prefix: prefix.clone(), revision: self.revision, assumed: tenant.used })
    }

    /// Records the result of a count. Changes made since the count started are preserved.
    pub fn on_counted(&mut self, count: &UsageCount, counted: Usage) {
        let Some(tenant) = self.by_prefix.get_mut(&count.prefix) else { return };
        tenant.used = tenant.used - count.assumed + counted;
        tenant.inexact_since.take_if(|since| *since <= count.revision);
    }

    /// Admits a request at `now`, measured from any fixed point, and reserves its capacity until [`Self::release`].
    /// Returns how long the request must wait.
    ///
    /// # Errors
    /// The first quota that the request exceeds. No tenant is charged in that case.
    pub fn admit(&mut self, demand: &Demand, now: Duration) -> Result<Duration, Exceeded> {
        for (prefix, growth) in demand {
            let reserved = self.reserved.get(prefix).copied().unwrap_or_default();
            if let Some(resource) =
                self.by_prefix.get(prefix).and_then(|tenant| tenant.exceeded_resource(*growth, reserved, now))
            {
                return Err(Exceeded { prefix: prefix.clone(), resource });
            }
        }
        demand.iter().for_each(|(prefix, growth)| self.reserve(prefix, *growth));
        Ok(demand
            .keys()
            .filter_map(|prefix| Some(self.by_prefix.get_mut(prefix)?.charge(now)))
            .max()
            .unwrap_or_default())
    }

    /// Releases the reservation of a finished request.
    pub fn release(&mut self, demand: &Demand) {
        demand.iter().for_each(|(prefix, growth)| self.reserve(prefix, Usage::default() - *growth));
    }

    fn reserve(&mut self, prefix: &Bytes, delta: Usage) {
        let reserved = self.reserved.remove(prefix).unwrap_or_default() + delta;
        if reserved != Usage::default() {
            self.reserved.insert(prefix.clone(), reserved);
        }
    }

    /// Counts a rejection. Returns how long to delay the response.
    pub fn reject(&mut self, exceeded: &Exceeded, now: Duration) -> Duration {
        let Some(tenant) = self.by_prefix.get_mut(&exceeded.prefix) else { return Duration::ZERO };
        tenant.refused[exceeded.resource as usize] += 1;
        tenant.last_rejection = (tenant.last_rejection + REJECTION_INTERVAL).clamp(now, now + REJECTION_DELAY_MAX);
        tenant.last_rejection - now
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    fn tenants_with(quota: Quota) -> Tenants {
        let mut tenants = Tenants::default();
        tenants.on_quota(b"a", Some(quota));
        tenants
    }

    fn keys(keys: i64) -> Usage {
        Usage { keys, bytes: 0 }
    }

    fn demand(count: i64) -> Demand {
        Demand::from([("a".into(), keys(count))])
    }

    proptest! {
        #[test]
        fn key_counts_towards_every_matching_prefix(prefixes in prop::collection::btree_set("[abc]{0,3}", 0..20), key in "[abc]{1,4}") {
            let mut tenants = Tenants::default();
            prefixes.iter().for_each(|prefix| tenants.on_quota(prefix.as_bytes(), Some(Quota::default())));
            let expected: Vec<_> = prefixes.iter().rev().filter(|prefix| key.starts_with(*prefix)).collect();
            prop_assert_eq!(tenants.prefixes_of(key.as_bytes()).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn rate_limit_allows_one_second_burst_and_delays_rejections() {
        let mut tenants = tenants_with(Quota { rate: Some(10), ..Quota::default() });
        let admitted = [0, 300, 60_000].map(|millis| {
            (0..50).filter(|_| tenants.admit(&demand(0), NOW + Duration::from_millis(millis)).is_ok()).count()
        });
        assert_eq!(admitted, [10, 3, 10]);
        let exceeded = tenants_with(Quota { rate: Some(0), ..Quota::default() }).admit(&demand(0), NOW).unwrap_err();
        let delays: Vec<_> = (0..1_000).map(|_| tenants.reject(&exceeded, NOW)).collect();
        assert_eq!([delays[0], delays[1], delays[999]], [Duration::ZERO, REJECTION_INTERVAL, REJECTION_DELAY_MAX]);
    }

    #[test]
    fn burst_requests_are_paced() {
        for (rate, micros) in [(10, [0, 1_000, 2_000]), (10_000, [0, 50, 100])] {
            let mut tenants = tenants_with(Quota { rate: Some(rate), ..Quota::default() });
            assert_eq!([(); 3].map(|()| tenants.admit(&demand(0), NOW).unwrap().as_micros()), micros);
        }
    }

    #[test]
    fn capacity_is_reserved_until_release() {
        let mut tenants = tenants_with(Quota { keys: Some(3), ..Quota::default() });
        assert_eq!([2, 2, 1, 0].map(|count| tenants.admit(&demand(count), NOW).is_ok()), [true, false, true, true]);
        tenants.release(&demand(2));
        assert_eq!(tenants.admit(&demand(2), NOW), Ok(Duration::ZERO));
    }

    #[test]
    fn count_preserves_concurrent_changes_and_repeats_after_estimate() {
        for (is_exact, expected) in [(true, Some(keys(42))), (false, None)] {
            let mut tenants = tenants_with(Quota::default());
            tenants.on_change(b"a", keys(5), true);
            let count = tenants.next_count().unwrap();
            tenants.on_revision(1);
            tenants.on_change(b"a", keys(2), is_exact);
            tenants.on_counted(&count, keys(40));
            assert_eq!((tenants.all()[&count.prefix].used(), tenants.next_count().is_none()), (expected, is_exact));
        }
    }
}
