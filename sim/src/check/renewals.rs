//! Renewal oracle: a lease that is renewed in time, through a healthy quorum, never expires.
//!
//! etcd's client gives a lease up after a TTL without a response, so a late response counts as a loss too. Unlike
//! [`super::lease`], this oracle makes no allowance for slow disks, slow links or leader changes.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Invariant, Violation};

/// The last acknowledged grant or renewal of a lease.
#[derive(Clone, Copy)]
pub(crate) struct Refresh {
    pub(crate) sent: Duration,
    pub(crate) acknowledged: Duration,
}

/// What one client knows about its leases.
pub(crate) struct RenewalOracle {
    pub(crate) ttl: Duration,
    pub(crate) leases: BTreeMap<i64, Refresh>,
}

impl RenewalOracle {
    pub(crate) fn on_response(&mut self, id: i64, ttl: i64, refresh: Refresh) -> Result<(), Violation> {
        if ttl.cast_unsigned() != self.ttl.as_secs() {
            return Err(violation(id, &format!("got TTL {ttl}, although it was renewed in time"), refresh.sent));
        }
        self.leases.insert(id, refresh).map_or(Ok(()), |previous| self.check_age(id, previous, refresh.acknowledged))
    }

    /// Checks that no lease has been without a response for its TTL.
    pub(crate) fn check_acknowledged(&self, now: Duration) -> Result<(), Violation> {
        self.leases.iter().try_for_each(|(id, refresh)| self.check_age(*id, *refresh, now))
    }

    fn check_age(&self, id: i64, Refresh { acknowledged, .. }: Refresh, now: Duration) -> Result<(), Violation> {
        if acknowledged + self.ttl < now {
            return Err(violation(id, &format!("has had no response since {acknowledged:?}"), now));
        }
        Ok(())
    }

    /// Checks that every lease exists whose last acknowledged renewal was sent less than `lifetime` ago.
    pub(crate) fn check_not_early(
        &self,
        now: Duration,
        lifetime: Duration,
        exists: impl Fn(i64) -> bool,
    ) -> Result<(), Violation> {
        match self.leases.iter().find(|(id, refresh)| now < refresh.sent + lifetime && !exists(**id)) {
            Some((id, refresh)) => Err(violation(*id, &format!("expired early, renewed at {:?}", refresh.sent), now)),
            None => Ok(()),
        }
    }
}

fn violation(id: i64, message: &str, now: Duration) -> Violation {
    Violation::new(Invariant::Lease, format!("at {now:?}, lease {id} {message}")).with_time(now)
}
