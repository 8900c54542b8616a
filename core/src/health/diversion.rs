//! Decides which requests a sick member refuses, so that their clients use another endpoint.
//!
//! A request does not say whether its client has one. etcd's Go client retries a refusal, so a request that keeps
//! coming back shows that it has none. Other clients may not retry, and are refused only in a long outage.

use alloc::collections::BTreeMap;
use core::net::{IpAddr, SocketAddr};
use core::time::Duration;

use super::Service;
use crate::mutants::mutated;

/// A client has no other endpoint if a request returns this often, for this long, and with no longer gap.
const RETURNS: u32 = 8;
const RETURN_PERIOD: Duration = Duration::from_millis(300);
const RETURN_GAP_MAX: Duration = Duration::from_secs(1);
/// A degraded member serves the requests with a shorter timeout.
const DIVERTED_TIMEOUT_MIN: Duration = Duration::from_millis(450);
/// Retries share a deadline, unlike equal requests with equal timeouts. Must be below [`RETURN_PERIOD`].
const DEADLINE_RESOLUTION_MILLIS: u128 = 200;
/// The longest pause before a returning request is refused again. With its client's backoff, it must stay below
/// [`RETURN_GAP_MAX`].
const REFUSAL_DELAY_MAX: Duration = Duration::from_millis(700);
/// The number of attempts after which the Go client gives up.
const CLIENT_ATTEMPTS: u32 = 100;
/// How long an unused connection counts as its client's only one.
const PINNED_FOR: Duration = Duration::from_mins(1);
/// Longer than the Go client waits before it reopens its keep-alive stream.
const HANDSHAKE_PAUSE: Duration = Duration::from_millis(700);
/// The election timeouts for which a watch survives without a leader, as in etcd. One that has to reopen gets as many.
pub const LEADERLESS_GRACE: u32 = 3;
/// How long a stalled member keeps a watch whose client may never reopen it. Most partitions heal sooner.
const PLAIN_WATCH_STALL_MAX: Duration = Duration::from_mins(2);
/// Per table, about 1 MiB. An untracked request is treated as a returning one, which is safe for all clients.
const TRACKED_MAX: usize = 8_192;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Retries {
    /// Like etcd's Go client.
    Refusals,
    Unknown,
    /// The client has said that it wants this member.
    Nowhere,
}

#[derive(Clone, Copy, Debug)]
pub struct Call {
    pub client: SocketAddr,
    pub retries: Retries,
    /// Of the method and the message.
    pub digest: u64,
    pub timeout: Option<Duration>,
    /// Whether a stalled member still has a response for it: past events, or the error "no leader".
    pub has_local_response: bool,
    pub requires_leader: bool,
}

/// What the retries of a request share: the host, the digest and the deadline.
type CallKey = (IpAddr, u64, Option<u64>);

impl Call {
    fn key(self, now: Duration) -> CallKey {
        let deadline = self.timeout.map(|timeout| ((now + timeout).as_millis() / DEADLINE_RESOLUTION_MILLIS) as u64);
        (self.client.ip(), self.digest, deadline)
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Verdict {
    Serve,
    Refuse,
    /// Refuse after this delay, and ask the client to reconnect: its only endpoint may be a load balancer.
    Disconnect(Duration),
}

#[derive(Clone, Copy, Debug)]
struct Returns {
    first: Duration,
    last: Duration,
    count: u32,
}

#[derive(Debug, Default)]
pub struct Diversion {
    request_timeout: Duration,
    election: Duration,
    service: Service,
    since: Duration,
    refused: BTreeMap<CallKey, Returns>,
    /// The connections of clients without another endpoint, and their last use.
    pinned: BTreeMap<SocketAddr, Duration>,
    paused_until: BTreeMap<IpAddr, Duration>,
    /// Whether the member has sent clients away since its last successful login.
    expects_logins: bool,
}

impl Diversion {
    #[must_use]
    pub fn new(request_timeout: Duration, election: Duration) -> Self {
        Self { request_timeout, election, ..Self::default() }
    }

    /// Called at every tick of the monitor.
    pub fn set_service(&mut self, now: Duration, service: Service) {
        if core::mem::replace(&mut self.service, service) != service {
            self.since = now;
        }
        self.expects_logins |= service != Service::Normal;
        self.refused.retain(|_, returns| now < returns.last + RETURN_GAP_MAX);
        self.pinned.retain(|_, used| now < *used + PINNED_FOR);
        self.paused_until.retain(|_, until| now < *until);
    }

    /// Whether a request would have timed out during the stall.
    fn is_long_outage(&self, now: Duration) -> bool {
        self.service == Service::Stalled && self.since + self.request_timeout <= now
    }

    /// Must precede any effect of the call, because clients retry a refused write.
    pub fn admit(&mut self, now: Duration, call: Call) -> Verdict {
        let is_recent = now < self.since + LEADERLESS_GRACE * self.election;
        match (self.service, call.retries) {
            (_, Retries::Unknown) if self.is_long_outage(now) && !call.has_local_response => {
                Verdict::Disconnect(Duration::ZERO)
            }
            (Service::Normal, _) | (_, Retries::Nowhere | Retries::Unknown) => Verdict::Serve,
            (Service::Degraded, Retries::Refusals) => {
                if !self.is_pinned(call.client) && !self.keeps_returning(now, call) {
                    return if self.is_hurried(now, call) { Verdict::Serve } else { Verdict::Refuse };
                }
                if self.pinned.len() < TRACKED_MAX {
                    self.pinned.insert(call.client, now);
                }
                Verdict::Serve
            }
            (Service::Stalled, Retries::Refusals) => match self.keeps_returning(now, call) {
                false => Verdict::Refuse,
                true if call.has_local_response && !(call.requires_leader && is_recent) => Verdict::Serve,
                // Serving it would block a client that merely repeats itself.
                true => Verdict::Disconnect(self.refusal_delay(now, call)),
            },
        }
    }

    /// The delay grows with the request's age, so that its client's attempts last for about a minute.
    fn refusal_delay(&self, now: Duration, call: Call) -> Duration {
        let age = self.refused.get(&call.key(now)).map_or(Duration::ZERO, |returns| now - returns.first);
        (age / 10).max(self.request_timeout / CLIENT_ATTEMPTS).min(REFUSAL_DELAY_MAX)
    }

    fn is_pinned(&self, client: SocketAddr) -> bool {
        self.pinned.contains_key(&client) || self.pinned.len() == TRACKED_MAX
    }

    /// Whether the call would time out before its retries can show that its client has no other endpoint.
    fn is_hurried(&self, now: Duration, call: Call) -> bool {
        let first = self.refused.get(&call.key(now)).map_or(now, |returns| returns.first);
        call.timeout.is_some_and(|timeout| now + timeout < first + DIVERTED_TIMEOUT_MIN)
    }

    fn keeps_returning(&mut self, now: Duration, call: Call) -> bool {
        if mutated!(SingleEndpointRefused) {
            return false;
        }
        let key = call.key(now);
        if self.refused.len() == TRACKED_MAX && !self.refused.contains_key(&key) {
            return true;
        }
        let returns = self.refused.entry(key).or_insert(Returns { first: now, last: now, count: 0 });
        (returns.last, returns.count) = (now, returns.count.saturating_add(1));
        RETURNS <= returns.count && returns.first + RETURN_PERIOD <= now
    }

    /// Whether a login without a quorum gets the retryable refusal. The Go client logs in before it reopens a watch,
    /// and closes that watch for good after any other error. That holds even if quorum loss has ended the diversion.
    #[must_use]
    pub fn refuses_failed_login(&self, retries: Retries) -> bool {
        match retries {
            Retries::Refusals => self.expects_logins,
            Retries::Unknown => self.service != Service::Normal,
            Retries::Nowhere => false,
        }
    }

    pub fn on_login(&mut self) {
        self.expects_logins = self.service != Service::Normal;
    }

    /// Whether a watch stream must end. A member that still applies entries keeps its watches.
    #[must_use]
    pub fn ends_watch(&self, now: Duration, opened: Duration, call: Call) -> bool {
        if mutated!(StaleWatchKept) {
            return false;
        }
        match (self.service, call.retries) {
            (Service::Normal | Service::Degraded, _) | (_, Retries::Nowhere) => false,
            (Service::Stalled, Retries::Unknown) => {
                // A client that requires a leader expects its stream to end.
                let stall_max = if call.requires_leader { self.request_timeout } else { PLAIN_WATCH_STALL_MAX };
                self.since + stall_max <= now && opened + RETURN_GAP_MAX <= now
            }
            (Service::Stalled, Retries::Refusals) => opened + RETURN_GAP_MAX / 2 <= now,
        }
    }

    /// Whether a keep-alive stream must end, whose renewal is overdue. Renewals need no local disk, so the others stay.
    ///
    /// This also applies to clients that may not retry. Their leases would expire while they waited.
    #[must_use]
    pub fn ends_keep_alive(&self, call: Call) -> bool {
        if mutated!(StuckRenewalKept) {
            return false;
        }
        self.service == Service::Stalled && call.retries != Retries::Nowhere
    }

    /// A keep-alive stream has only a few attempts before its leases expire. Round-robin skips an endpoint while it
    /// connects, so a delayed handshake sends the next attempt elsewhere. Later, that would only delay other requests.
    pub fn on_keep_alive_disconnected(&mut self, now: Duration, host: IpAddr) {
        if !self.is_long_outage(now) && self.paused_until.len() < TRACKED_MAX {
            self.paused_until.insert(host, now + HANDSHAKE_PAUSE);
        }
    }

    #[must_use]
    pub fn handshake_delay(&self, now: Duration, host: IpAddr) -> Duration {
        self.paused_until.get(&host).map_or(Duration::ZERO, |until| until.saturating_sub(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn start(service: Service, retries: Retries) -> (Diversion, Call) {
        let mut diversion = Diversion::new(ms(7_000), ms(1_000));
        diversion.set_service(ms(0), service);
        let client = SocketAddr::from(([10, 0, 0, 1], 1));
        (
            diversion,
            Call { client, retries, digest: 0, timeout: None, has_local_response: false, requires_leader: false },
        )
    }

    #[test]
    fn retries_reveal_a_single_endpoint_but_equal_requests_do_not() {
        for is_retry in [true, false] {
            let (mut diversion, call) = start(Service::Degraded, Retries::Refusals);
            let served = (0..1_000).step_by(25).find(|now| {
                let timeout = Some(ms(if is_retry { 2_000 - now } else { 2_000 }));
                diversion.admit(ms(*now), Call { timeout, ..call }) == Verdict::Serve
            });
            assert_eq!(served, is_retry.then_some(300));
            assert_eq!(diversion.admit(ms(1_000), Call { digest: 1, ..call }) == Verdict::Serve, is_retry);
        }
    }

    #[test]
    fn client_that_may_not_retry_is_refused_only_after_the_request_timeout() {
        let (mut diversion, call) = start(Service::Stalled, Retries::Unknown);
        assert_eq!(diversion.admit(ms(6_999), call), Verdict::Serve);
        assert_eq!(diversion.admit(ms(7_000), call), Verdict::Disconnect(ms(0)));
        assert_eq!(diversion.admit(ms(7_000), Call { retries: Retries::Nowhere, ..call }), Verdict::Serve);
    }

    #[test]
    fn full_table_serves_instead_of_growing() {
        let (mut diversion, call) = start(Service::Degraded, Retries::Refusals);
        let served = (0..100_000).position(|digest| diversion.admit(ms(0), Call { digest, ..call }) == Verdict::Serve);
        assert_eq!((served, diversion.refused.len()), (Some(TRACKED_MAX), TRACKED_MAX));
    }

    #[test]
    fn reopened_watch_is_spared_the_error_no_leader_during_a_short_partition() {
        let (mut diversion, call) = start(Service::Stalled, Retries::Refusals);
        let call = Call { has_local_response: true, requires_leader: true, ..call };
        assert_eq!((0..9_000).step_by(25).find(|now| diversion.admit(ms(*now), call) == Verdict::Serve), Some(3_000));
    }

    #[test]
    fn watch_that_returns_during_a_long_outage_does_not_wait_for_another_timeout() {
        let (diversion, call) = start(Service::Stalled, Retries::Unknown);
        let call = Call { requires_leader: true, ..call };
        assert!(!diversion.ends_watch(ms(6_999), ms(0), call));
        assert!(diversion.ends_watch(ms(9_000), ms(8_000), call));
    }

    #[test]
    fn plain_watch_is_kept_through_two_minutes_of_a_stall() {
        let (diversion, call) = start(Service::Stalled, Retries::Unknown);
        assert_eq!([119_999, 120_000].map(|now| diversion.ends_watch(ms(now), ms(0), call)), [false, true]);
    }

    #[test]
    fn stuck_keep_alive_ends_for_every_client_that_has_not_chosen_this_member() {
        let ends = |retries| {
            let (diversion, call) = start(Service::Stalled, retries);
            diversion.ends_keep_alive(call)
        };
        assert_eq!([Retries::Refusals, Retries::Unknown, Retries::Nowhere].map(ends), [true, true, false]);
    }

    #[test]
    fn only_endpoint_serves_before_any_deadline() {
        for deadline in (10..1_000).step_by(10) {
            let (mut diversion, call) = start(Service::Degraded, Retries::Refusals);
            let attempt = |now| diversion.admit(ms(now), Call { timeout: Some(ms(deadline - now)), ..call });
            assert!((0..deadline).step_by(25).map(attempt).any(|verdict| verdict == Verdict::Serve), "{deadline} ms");
        }
    }

    #[test]
    fn login_stays_retryable_if_quorum_loss_ends_the_diversion() {
        let (mut diversion, _) = start(Service::Stalled, Retries::Refusals);
        assert!(!diversion.refuses_failed_login(Retries::Nowhere));
        diversion.set_service(ms(1_000), Service::Normal);
        assert!(diversion.refuses_failed_login(Retries::Refusals));
        diversion.on_login();
        assert!(!diversion.refuses_failed_login(Retries::Refusals));
    }
}
