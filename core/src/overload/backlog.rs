//! Measures how long the requests of one connection have waited unread.
//!
//! # The problem
//!
//! If the CPU is the limit, most of the backlog is in the client's buffers, where no socket option can see it. Requests
//! then seem fresh when they are read, although their callers are about to leave.
//!
//! # The model
//!
//! While a connection is *busy*, the member sends pings. The acknowledgement of a ping waits in the same queue as the
//! requests. So whatever is read before it was sent no later than the ping arrived, and the age of the oldest
//! unacknowledged ping is the wait. The connection is *drained* again once the member finds no input left.
//!
//! A ping also waits inside a client that is slow itself. The member then reads all input as soon as it arrives. So a
//! wait counts only as far as the member has left input unread for a part of it.
//!
//! Large requests are different: clients send their headers at once, and interleave their data. The age of these
//! uploads is measured instead.
//!
//! # Invariants
//!
//! - A drained connection has no wait, however late its pings are acknowledged.
//! - The pings and uploads that are tracked are limited. Beyond the limits, a wait is underestimated.

use alloc::collections::{BTreeMap, VecDeque};
use core::time::Duration;

use super::{LIGHT_REQUESTS_MAX, wait_max};

const PING_INTERVAL: Duration = Duration::from_millis(50);
const PINGS_MAX: usize = 128;
const UPLOADS_MAX: usize = 4_096;
/// The socket also runs empty while TCP refills it from the client's backlog, but not so often in a row.
const DRAINS_MIN: u8 = 4;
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
        let is_behind_many = (LIGHT_REQUESTS_MAX as u64) < self.requests_ahead;
        is_behind_many && wait_max(timeout, is_shedding) < self.waited
    }

    /// Uploads share the connection, so all that are admitted meanwhile finish together, and several times as late.
    pub(super) fn has_late_uploads(self, timeout: Duration, is_shedding: bool) -> bool {
        let age_max = if is_shedding { timeout / 16 } else { wait_max(timeout, is_shedding) };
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
        let ping_due = *self.ping_due.get_or_insert(now + PING_INTERVAL);
        if now < ping_due || self.pings.len() == PINGS_MAX {
            return false;
        }
        self.ping_due = Some(now + PING_INTERVAL);
        self.pings.push_back(self.ping_at(now));
        true
    }

    const fn ping_at(&self, now: Duration) -> Ping {
        Ping { sent: now, requests: self.requests, delay: self.delay }
    }

    /// The connection's turn ends. Returns whether its next one must be short: each step of a proposal waits for a
    /// round of all connections' turns.
    pub fn on_turn_ended(&mut self, has_input: bool, now: impl FnOnce() -> Duration) -> bool {
        if has_input || self.paused_at.is_some() {
            let now = now();
            self.delay += self.current_delay(now);
            let is_late = self.paused_at.is_some_and(|at| at + ROUND_MAX < now);
            if is_late {
                self.starved_until = Some(now + STARVED_HOLD);
            }
            self.starved_until.take_if(|until| *until <= now);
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
            self.obsolete = self.pings.len();
            self.ping_due = None;
            self.uploads.clear();
        }
    }

    /// Streams send their first data in order. So data that still arrives after a rejection begins no new upload.
    pub fn on_partial_upload(&mut self, stream: u32, now: impl FnOnce() -> Duration) {
        let is_busy = self.ping_due.is_some();
        if is_busy && self.newest_upload < stream && self.uploads.len() < UPLOADS_MAX {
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
        assert!(self.obsolete <= self.pings.len());
    }

    /// `now` is called only if there is a backlog.
    pub fn unread(&self, now: impl FnOnce() -> Duration) -> Option<Unread> {
        let oldest_ping = self.pings.get(self.obsolete);
        // A few slow uploads are no overload.
        let upload = self.uploads.values().nth(LIGHT_REQUESTS_MAX);
        if oldest_ping.is_none() && upload.is_none() {
            return None;
        }
        let now = now();
        let ping = oldest_ping.copied().unwrap_or_else(|| self.ping_at(now));
        let delay = self.delay + self.current_delay(now) - ping.delay;
        let waited = now.saturating_sub(ping.sent).min(WAIT_PER_DELAY * delay);
        let upload_age = now.saturating_sub(upload.copied().unwrap_or(now));
        Some(Unread { waited, requests_ahead: self.requests - ping.requests, upload_age })
    }
}
