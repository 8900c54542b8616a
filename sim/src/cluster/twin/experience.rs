//! What one client saw in a run, and the rules by which that is worse than what its twin saw.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use crate::scenario::options::ELECTION_MILLIS;

/// An abandoned lease may live this much longer. A new leader adds an election timeout to it.
const LEASE_MARGIN: Duration = Duration::from_millis(4 * ELECTION_MILLIS);
/// A pause or a job may take twice as long, and this much more.
const TIME_MARGIN: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Experience {
    pub requests: u64,
    /// The requests that returned an error, or had no response when the run ended.
    pub failures: u64,
    /// The first error that the client's program saw, after the retries of its library.
    pub first_error: Option<String>,
    /// Whether a watch or keep-alive stream ended for good.
    pub has_ended_stream: bool,
    /// Whether a watch that still runs lacks the last event.
    pub has_missed_event: bool,
    pub has_lost_lease: bool,
    /// How long an abandoned lease lived, or how long the run lasted if it never expired.
    pub lease_lifetime: Option<Duration>,
    /// The longest time without a successful response or an event.
    pub longest_pause: Option<Duration>,
    /// The time for a finite job, if all its requests succeeded.
    pub job_time: Option<Duration>,
    /// The time for which a connected quorum committed nothing, if that exceeded the absolute bound.
    pub overdue_stall: Option<Duration>,
}

/// A way to be worse off.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Harm {
    FailedRequests,
    EndedStream,
    MissedEvent,
    LostLease,
    LongerLease,
    LongerPause,
    SlowerJob,
    /// This one is absolute: it counts even if the twin stalls too.
    Stall,
}

impl Harm {
    pub const ALL: [Self; 8] = [
        Self::Stall,
        Self::FailedRequests,
        Self::EndedStream,
        Self::MissedEvent,
        Self::LostLease,
        Self::LongerLease,
        Self::LongerPause,
        Self::SlowerJob,
    ];

    /// Whether the client that saw `subject` suffered this harm, compared with its `twin`.
    #[must_use]
    pub fn is_suffered(self, subject: &Experience, twin: &Experience) -> bool {
        match self {
            Self::FailedRequests => failures_max(twin) < subject.failures,
            Self::EndedStream => subject.has_ended_stream && !twin.has_ended_stream && !twin.has_lost_lease,
            Self::MissedEvent => subject.has_missed_event && !twin.has_missed_event && !twin.has_ended_stream,
            Self::LostLease => subject.has_lost_lease && !twin.has_lost_lease,
            Self::LongerLease => {
                subject.lease_lifetime.zip(twin.lease_lifetime).is_some_and(|(own, other)| other + LEASE_MARGIN < own)
            }
            Self::LongerPause => takes_much_longer(subject.longest_pause, twin.longest_pause),
            Self::SlowerJob => takes_much_longer(subject.job_time, twin.job_time),
            Self::Stall => subject.overdue_stall.is_some(),
        }
    }

    #[must_use]
    pub const fn description(self) -> &'static str {
        match self {
            Self::FailedRequests => "more requests fail",
            Self::EndedStream => "a stream ends",
            Self::MissedEvent => "an event is missed",
            Self::LostLease => "a renewed lease is lost",
            Self::LongerLease => "an abandoned lease lives longer",
            Self::LongerPause => "the longest pause is longer",
            Self::SlowerJob => "a job takes longer",
            Self::Stall => "a connected quorum commits nothing for too long",
        }
    }
}

/// The most failures that are no worse than the twin's. Where both twins fail, the number depends on the random length
/// of an election, so the margin grows with it.
const fn failures_max(twin: &Experience) -> u64 {
    twin.failures + twin.failures / 2 + twin.requests / 100
}

fn takes_much_longer(own: Option<Duration>, other: Option<Duration>) -> bool {
    own.zip(other).is_some_and(|(own, other)| 2 * other + TIME_MARGIN < own)
}

impl Display for Experience {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let parts = [
            (0 < self.requests).then(|| format!("{} of {} requests failed", self.failures, self.requests)),
            self.has_ended_stream.then(|| "the stream ended".to_owned()),
            self.has_missed_event.then(|| "an event was missed".to_owned()),
            self.has_lost_lease.then(|| "the lease was lost".to_owned()),
            self.lease_lifetime.map(|time| format!("the lease lived for {time:.1?}")),
            self.longest_pause.map(|time| format!("the longest pause was {time:.1?}")),
            self.job_time.map(|time| format!("the job took {time:.1?}")),
            self.overdue_stall.map(|time| format!("nothing was committed for {time:.1?}")),
            self.first_error.as_ref().map(|error| format!("the first error was {error:?}")),
        ];
        let parts: Vec<_> = parts.into_iter().flatten().collect();
        if parts.is_empty() { write!(f, "nothing went wrong") } else { write!(f, "{}", parts.join(", ")) }
    }
}
