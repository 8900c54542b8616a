//! Renewal oracle: a lease that is renewed in time, through a healthy quorum, never expires.
//!
//! etcd's client gives a lease up after a TTL without a response, so a late response counts as a loss too. Unlike
//! [`super::lease`], this oracle makes no allowance for slow disks, slow links or leader changes.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Invariant, Violation};

/// The last acknowledged grant or renewal of a lease.
#[derive(Clone, Copy, Debug)]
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

    /// Checks that every lease exists whose last renewal was acknowledged less than `lifetime` ago.
    ///
    /// A client counts the TTL from the response, so the oracle does too. It allows for `transit`, the time that the
    /// response may have taken from the leader to the client, but never counts from before the request.
    pub(crate) fn check_not_early(
        &self,
        now: Duration,
        lifetime: Duration,
        transit: Duration,
        exists: impl Fn(i64) -> bool,
    ) -> Result<(), Violation> {
        let start = |refresh: &Refresh| refresh.sent.max(refresh.acknowledged.saturating_sub(transit));
        match self.leases.iter().find(|(id, refresh)| now < start(refresh) + lifetime && !exists(**id)) {
            Some((id, refresh)) => Err(violation(*id, &format!("expired early after {refresh:?}"), now)),
            None => Ok(()),
        }
    }
}

fn violation(id: i64, message: &str, now: Duration) -> Violation {
    Violation::new(Invariant::Lease, format!("at {now:?}, lease {id} {message}")).with_time(now)
}
