//! The ways in which the policies are known to do harm. Their findings do not fail a run, so that a new one shows.
//!
//! Remove an entry with its fix. Its rule must be as narrow as the cause allows, because it hides every finding that it
//! accepts.

use detcd_core::policy::Policy;

use super::experience::Harm;
use super::findings::Finding;
use super::situation::{Fault, Library, Work};

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum KnownFailure {
    /// A stalled member ends the streams of clients that do not reopen them.
    PlainStreamEnds,
    /// A sick member refuses a call that its client retries too few times, or not at all.
    RefusalIsNotRetried,
    /// A member that is cut off refuses requests which would have succeeded after the partition.
    PartitionOutlastsRetries,
    /// A slow leader, which still commits through its followers, delays requests while it hands over.
    HandoverDelaysRequests,
    /// The window of proposals holds writes back when syncs become slow, although the disks have bandwidth left.
    SlowSyncsPassForOverload,
}

impl KnownFailure {
    #[must_use]
    pub fn of(finding: &Finding) -> Option<Self> {
        let has_fault =
            |is_match: fn(Fault) -> bool| finding.situation.spells.iter().any(|spell| is_match(spell.fault));
        let has_slow_disk = has_fault(|fault| matches!(fault, Fault::SlowDisks { .. }));
        let has_silent_member = has_fault(|fault| matches!(fault, Fault::Isolated { .. } | Fault::Paused { .. }));
        let is_caused_by = |policy| finding.causes.contains(&policy);
        let is_delay_or_failure = matches!(finding.harm, Harm::FailedRequests | Harm::LongerPause | Harm::SlowerJob);

        if is_caused_by(Policy::LeaderHandover) && has_slow_disk && is_delay_or_failure {
            return Some(Self::HandoverDelaysRequests);
        }
        if is_caused_by(Policy::LoadShedding) && has_slow_disk && is_delay_or_failure {
            return Some(Self::SlowSyncsPassForOverload);
        }
        if !is_caused_by(Policy::ClientDiversion) {
            return None;
        }
        let client = finding.client()?;
        let retries_rarely =
            matches!(client.work, Work::Lists { .. }) || matches!(client.library, Library::Go { attempts: ..=3 });
        match finding.harm {
            Harm::EndedStream | Harm::LostLease if client.library == Library::Plain => Some(Self::PlainStreamEnds),
            _ if is_delay_or_failure && retries_rarely => Some(Self::RefusalIsNotRetried),
            _ if is_delay_or_failure && has_silent_member => Some(Self::PartitionOutlastsRetries),
            _ => None,
        }
    }
}
