//! Measures how long the requests of one connection have waited unread.
//!
//! Most of that backlog is in the client's buffers, where no socket option can see it. The acknowledgement of a ping
//! waits in the same queue. So whatever is read before it was sent no later than the ping arrived.
//!
//! A ping also waits inside a client that is slow itself. The member then reads all input as soon as it arrives. So a
//! wait counts only as far as the member has left input unread for a part of it.
//!
//! Large requests are different: clients send their headers at once, and interleave their data. The age of these
//! uploads is measured instead.

use alloc::collections::{BTreeMap, VecDeque};
use core::time::Duration;

use super::LIGHT_REQUESTS_MAX;

const PING_INTERVAL: Duration = Duration::from_millis(50);
/// Reached only by a wait beyond which everything is rejected anyway.
const PINGS_MAX: usize = 128;
const UPLOADS_MAX: usize = 4_096;
/// The socket also runs empty while TCP refills it from the client's backlog, but not so often in a row.
const DRAINS_MIN: u8 = 4;
/// Renewals on the same connection wait for as long.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// A wait counts for at most this many times as long as input was left unread. Even a member that cannot keep up
/// empties the socket at times, before TCP refills it.
const WAIT_PER_DELAY: u32 = 4;

/// If the next turn to read comes later, the CPU is starved.
const ROUND_MAX: Duration = Duration::from_millis(40);
const STARVED_HOLD: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Backlog {
    /// The end of the last turn, if input was left.
    paused_at: Option<Duration>,
    starved_until: Option<Duration>,
    requests: u64,
    /// The total time for which the member has left input unread.
    delay: Duration,
    /// The unacknowledged pings.
    pings: VecDeque<Ping>,
    /// Pings from before the connection was last drained. They wait for the network, not for this member.
    obsolete: usize,
    /// Since it was last busy.
    drains: u8,
    ping_due: Option<Duration>,
    /// By stream, when each incomplete upload began. Empty unless the connection is busy.
    uploads: BTreeMap<u32, Duration>,
    newest_upload: u32,
}

/// The time of a ping, and the connection's totals at that time.
#[derive(Clone, Copy, Debug)]
struct Ping {
    sent: Duration,
    requests: u64,
    delay: Duration,
}

/// A lower bound for a request that is read now.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Unread {
    pub waited: Duration,
    requests_ahead: u64,
    upload_age: Duration,
}

impl Unread {
    pub(super) fn is_too_late(self, timeout: Duration, is_shedding: bool) -> bool {
        (LIGHT_REQUESTS_MAX as u64) < self.requests_ahead
            && super::wait_max(timeout, self.requests_ahead, is_shedding).min(WAIT_MAX) < self.waited
    }

    /// Uploads share the connection, so all that are admitted meanwhile finish together, and several times as late.
    pub(super) fn has_late_uploads(self, timeout: Duration, is_shedding: bool) -> bool {
        let age_max = if is_shedding { timeout / 16 } else { timeout * 3 / 4 };
        age_max < self.upload_age
    }
}

impl Backlog {
    #[must_use]
    pub const fn requests(&self) -> u64 {
        self.requests
    }

    pub const fn on_request(&mut self) {
        self.requests += 1;
    }

    /// Much input was read without a pause. Returns whether to send a ping.
    pub fn on_busy(&mut self, now: Duration) -> bool {
        self.drains = 0;
        let is_due = *self.ping_due.get_or_insert(now + PING_INTERVAL) <= now && self.pings.len() < PINGS_MAX;
        if is_due {
            self.ping_due = Some(now + PING_INTERVAL);
            self.pings.push_back(Ping { sent: now, requests: self.requests, delay: self.delay });
        }
        is_due
    }

    /// The connection's turn ends. Returns whether its next one must be short: each step of a proposal waits for a
    /// round of all connections' turns.
    pub fn on_turn_ended(&mut self, has_input: bool, now: impl FnOnce() -> Duration) -> bool {
        if has_input || self.paused_at.is_some() {
            let now = now();
            self.delay += self.current_delay(now);
            let is_late = self.paused_at.is_some_and(|at| at + ROUND_MAX < now);
            self.starved_until =
                if is_late { Some(now + STARVED_HOLD) } else { self.starved_until.filter(|until| now < *until) };
            self.paused_at = has_input.then_some(now);
        }
        self.starved_until.is_some()
    }

    fn current_delay(&self, now: Duration) -> Duration {
        self.paused_at.map_or(Duration::ZERO, |at| now.saturating_sub(at))
    }

    /// All input that has arrived since the previous call is read.
    pub fn on_drained(&mut self) {
        self.drains = self.drains.saturating_add(1);
        if DRAINS_MIN <= self.drains {
            (self.obsolete, self.ping_due) = (self.pings.len(), None);
            self.uploads.clear();
        }
    }

    /// Streams send their first data in order. So data that still arrives after a rejection begins no new upload.
    pub fn on_partial_upload(&mut self, stream: u32, now: impl FnOnce() -> Duration) {
        if self.ping_due.is_some() && self.newest_upload < stream && self.uploads.len() < UPLOADS_MAX {
            self.newest_upload = stream;
            self.uploads.insert(stream, now());
        }
    }

    pub fn on_upload_ended(&mut self, stream: u32) {
        self.uploads.remove(&stream);
    }

    pub fn on_ping_acknowledged(&mut self) {
        self.pings.pop_front();
        self.obsolete = self.obsolete.saturating_sub(1);
    }

    /// `now` is called only if there is a backlog.
    pub fn unread(&self, now: impl FnOnce() -> Duration) -> Option<Unread> {
        let (ping, upload) = (self.pings.get(self.obsolete), self.uploads.values().nth(LIGHT_REQUESTS_MAX));
        let now = (ping.is_some() || upload.is_some()).then(now)?;
        let ping = ping.copied().unwrap_or(Ping { sent: now, requests: self.requests, delay: self.delay });
        let delay = self.delay + self.current_delay(now) - ping.delay;
        let waited = now.saturating_sub(ping.sent).min(WAIT_PER_DELAY * delay);
        let upload_age = now.saturating_sub(upload.copied().unwrap_or(now));
        Some(Unread { waited, requests_ahead: self.requests - ping.requests, upload_age })
    }
}
