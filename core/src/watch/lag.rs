//! Tells whether a watch stream falls behind because of the member, and not because of its client.
//!
//! # The problem
//!
//! On a saturated member, writers and watch streams compete for the CPU. Every write adds work for the streams, so
//! if the writers win, the delay of events grows without bound. The member should then
//! [hold heavy writers back](crate::overload::watch_hold). But a stream also falls behind if its client or its link is
//! slow, or if it has asked for old history, and holding writers back would not help with either.
//!
//! # The model
//!
//! The fan-out samples each stream every few milliseconds: the next revision that it has to send, and whether it is
//! *blocked*, which means that its connection takes no more data. The samples are judged in periods. A stream keeps up
//! if, within one period, it sends everything that existed at the start of that period. It is *starved* if instead it
//! has fallen further behind, although it made progress and was blocked for less than half of the time.
//!
//! A stream with a small flow-control window is blocked after each of its turns, however fast its client is. On a
//! saturated member, the next turn comes late, and so does the next sample. If the stream has sent anything since the
//! last sample, that lateness therefore does not count against its client.
//!
//! # Invariants
//!
//! - A stream that is blocked for most of a period is not starved.
//! - A stream that reads history, or whose client has let it fall behind, is not starved before it has caught up.

use core::time::Duration;

/// Also the delay of events that is accepted without holding any writer back.
const PERIOD: Duration = Duration::from_millis(100);
/// A client that has blocked its stream for longer since it last kept up is slow. A garbage collection takes less.
const BLOCKED_MAX: Duration = Duration::from_secs(1);

/// The state of a stream at one time.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The oldest revision that the stream has yet to send.
    pub next: i64,
    /// The store's revision.
    pub current: i64,
    pub is_blocked: bool,
    /// Whether the connection has taken any data since the last sample.
    pub has_sent: bool,
    /// How long after its due time the sample was taken.
    pub lateness: Duration,
}

impl Sample {
    const fn revisions_behind(self) -> i64 {
        self.current + 1 - self.next
    }
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum State {
    /// The stream keeps up, or nothing shows that the member is why it does not.
    #[default]
    Served,
    /// The stream is ready for more than the member gives it.
    Starved,
    /// The stream is behind for its own reasons.
    Excused,
}

#[derive(Clone, Copy, Debug)]
struct Period {
    started_at: Duration,
    first: Sample,
    blocked: Duration,
}

/// Follows one stream.
#[derive(Debug, Default)]
pub struct StreamLag {
    state: State,
    period: Option<Period>,
    sampled_at: Duration,
    /// Since the stream last kept up.
    blocked: Duration,
}

impl StreamLag {
    #[must_use]
    pub fn is_starved(&self) -> bool {
        self.state == State::Starved
    }

    /// Whether the next sample must be taken on time, because it can decide whether the stream is starved.
    #[must_use]
    pub fn needs_sample(&self) -> bool {
        match self.state {
            State::Served => self.period.is_some_and(|period| 0 < period.first.revisions_behind()),
            State::Starved => true,
            State::Excused => false,
        }
    }

    /// The stream has a new watcher that starts in the past.
    pub const fn on_history_requested(&mut self) {
        self.state = State::Excused;
        self.period = None;
    }

    pub fn on_sample(&mut self, now: Duration, sample: Sample) {
        let interval = now.saturating_sub(self.sampled_at);
        self.sampled_at = now;
        let next_period = Period { started_at: now, first: sample, blocked: Duration::ZERO };
        let period = self.period.get_or_insert(next_period);
        if period.first.current < sample.next {
            *period = next_period;
            self.state = State::Served;
            self.blocked = Duration::ZERO;
            return;
        }
        if period.started_at < now && sample.is_blocked {
            let blocked = if sample.has_sent { interval.saturating_sub(sample.lateness) } else { interval };
            period.blocked += blocked;
            self.blocked += blocked;
        }
        if period.started_at + PERIOD <= now {
            let ended = core::mem::replace(period, next_period);
            self.state = self.state_after(ended, now, sample);
        }
    }

    fn state_after(&self, period: Period, now: Duration, last: Sample) -> State {
        let was_ready = period.blocked < (now - period.started_at) / 2;
        // Without any progress, the stream waits for something else than its share, such as the repair of a value.
        let has_progressed = period.first.next < last.next;
        let has_lost_ground = period.first.revisions_behind() < last.revisions_behind();
        match self.state {
            State::Excused => State::Excused,
            _ if BLOCKED_MAX < self.blocked => State::Excused,
            State::Starved if was_ready => State::Starved,
            State::Served if was_ready && has_progressed && has_lost_ground => State::Starved,
            State::Starved | State::Served => State::Served,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream on a member, which is sampled every 10 ms.
    #[derive(Default)]
    struct Model {
        lag: StreamLag,
        now: Duration,
        sent: i64,
        current: i64,
    }

    /// What happens between two samples.
    #[derive(Clone, Copy)]
    struct Rates {
        written: i64,
        sent: i64,
        is_blocked: bool,
        lateness: Duration,
    }

    const KEEPING_UP: Rates = Rates { written: 100, sent: 150, is_blocked: false, lateness: Duration::ZERO };
    const BUSY_MEMBER: Rates = Rates { sent: 40, ..KEEPING_UP };
    const SLOW_CLIENT: Rates = Rates { is_blocked: true, ..BUSY_MEMBER };

    impl Model {
        /// Returns for how many milliseconds the stream was starved.
        fn run(&mut self, millis: u64, rates: Rates) -> u64 {
            let mut starved_millis = 0;
            for _ in 0..millis / 10 {
                self.now += Duration::from_millis(10);
                self.sent = self.current.min(self.sent + rates.sent);
                self.current += rates.written;
                let Rates { is_blocked, lateness, .. } = rates;
                let has_sent = 0 < rates.sent;
                let sample = Sample { next: self.sent + 1, current: self.current, is_blocked, has_sent, lateness };
                self.lag.on_sample(self.now, sample);
                starved_millis += if self.lag.is_starved() { 10 } else { 0 };
            }
            starved_millis
        }
    }

    #[test]
    fn ready_stream_that_loses_ground_is_starved_until_it_has_caught_up() {
        let mut model = Model::default();
        assert_eq!(model.run(1_000, KEEPING_UP), 0);
        model.run(300, BUSY_MEMBER);
        assert!(model.lag.is_starved());
        model.run(200, Rates { written: 0, ..KEEPING_UP });
        assert!(!model.lag.is_starved());
    }

    #[test]
    fn slow_client_is_never_starved_even_after_it_recovers() {
        let mut model = Model::default();
        assert_eq!(model.run(3_000, SLOW_CLIENT), 0);
        assert!(!model.lag.needs_sample(), "a stuck watcher must not keep an idle member awake");
        assert_eq!(model.run(3_000, BUSY_MEMBER), 0);
    }

    #[test]
    fn hiccup_of_a_client_holds_no_writer_unless_the_member_is_too_busy_to_make_up_for_it() {
        let hiccup = Rates { sent: 0, ..SLOW_CLIENT };
        let mut model = Model::default();
        assert_eq!(model.run(500, hiccup) + model.run(3_000, KEEPING_UP), 0);
        assert_eq!(model.run(500, hiccup), 0);
        assert_ne!(model.run(500, BUSY_MEMBER), 0);
    }

    #[test]
    fn stream_that_fills_its_window_in_every_late_turn_is_starved_but_a_stuck_one_is_not() {
        let small_window = Rates { lateness: Duration::from_millis(8), ..SLOW_CLIENT };
        assert_ne!(Model::default().run(500, small_window), 0);
        assert_eq!(Model::default().run(3_000, Rates { sent: 0, ..small_window }), 0);
    }

    #[test]
    fn reader_of_history_counts_only_after_it_has_caught_up() {
        let mut model = Model { current: 10_000, ..Model::default() };
        model.lag.on_history_requested();
        assert_eq!(model.run(1_000, BUSY_MEMBER) + model.run(5_000, KEEPING_UP), 0);
        assert_ne!(model.run(500, BUSY_MEMBER), 0);
    }

    #[test]
    fn stream_without_any_progress_is_not_starved() {
        assert_eq!(Model::default().run(3_000, Rates { sent: 0, ..BUSY_MEMBER }), 0);
    }
}
