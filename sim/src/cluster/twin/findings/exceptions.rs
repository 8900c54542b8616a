//! Recognizes the findings that follow from a deliberate trade.

use std::collections::BTreeSet;
use std::time::Duration;

use detcd_core::policy::Policy;

use super::Finding;
use crate::cluster::twin::experience::Harm;
use crate::cluster::twin::situation::{Client, Fault, Library, Spell, Work};

/// How long a watch gets no events before it has left an isolated member, where it first waits for 4 s.
const MOVE_TIME_MAX: Duration = Duration::from_secs(5);
/// An idle stream between two followers is silent for almost this long, so a shorter silence shows no pause.
const PAUSE_UNNOTICED_MILLIS: u64 = 2_000;
/// How long a stopping member waits for its pending writes.
const REQUEST_TIMEOUT_MILLIS: u64 = 7_000;

/// A finding that fails no run. docs/internals/twin.md explains each.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Exception {
    MovedWatchMeetsAPausedMember,
    MovedRequestFindsNoQuorum,
    StoppingMemberDoesNotLinger,
    SaturatedMemberIsShared,
    FailoverSavesWrites,
}

impl Exception {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::MovedWatchMeetsAPausedMember => "moved-watch-meets-a-paused-member",
            Self::MovedRequestFindsNoQuorum => "moved-request-finds-no-quorum",
            Self::StoppingMemberDoesNotLinger => "stopping-member-does-not-linger",
            Self::SaturatedMemberIsShared => "saturated-member-is-shared",
            Self::FailoverSavesWrites => "failover-saves-writes",
        }
    }
}

impl Finding {
    #[must_use]
    pub fn exception(&self) -> Option<Exception> {
        if self.needs_served_import || self.has_missed_saved_writes() {
            return Some(Exception::FailoverSavesWrites);
        }
        if self.has_used_up_its_attempts_without_a_quorum() {
            return Some(Exception::MovedRequestFindsNoQuorum);
        }
        if self.has_lost_the_vote_of_a_stopping_member() {
            return Some(Exception::StoppingMemberDoesNotLinger);
        }
        if self.has_shared_saturated_disks() {
            return Some(Exception::SaturatedMemberIsShared);
        }
        self.has_met_a_paused_member().then_some(Exception::MovedWatchMeetsAPausedMember)
    }

    /// Whether a member of three was stopped just after the leader had been killed, so that the quorum ended with it.
    /// In the twin, that member still waits for writes that were lost with the leader, and it votes for as long.
    fn has_lost_the_vote_of_a_stopping_member(&self) -> bool {
        let spells = &self.situation.spells;
        let follows_the_kill = |stop: &Spell| {
            spells.iter().any(|kill| {
                let span = kill.start_millis..kill.start_millis + kill.length_millis.min(REQUEST_TIMEOUT_MILLIS);
                kill.fault == Fault::Killed { member: 0 } && span.contains(&stop.start_millis)
            })
        };
        matches!(self.harm, Harm::FailedRequests | Harm::LongerPause)
            && self.causes == [Policy::FastFailover]
            && self.situation.members == 3
            && spells.iter().any(|spell| matches!(spell.fault, Fault::Stopped { .. }) && follows_the_kill(spell))
    }

    /// Whether an import has failed while the steady writers alone exceeded the disks' bandwidth. Some writes must fail
    /// then, and the fair queue picks others than the order of arrival.
    fn has_shared_saturated_disks(&self) -> bool {
        let Some(Client { work: Work::Import { start_millis, .. }, .. }) = self.client() else { return false };
        let bytes_per_second = |client: &Client| match client.work {
            Work::Writes { per_second, value_bytes } => per_second * value_bytes,
            _ => 0,
        };
        let steady_load: u64 = self.situation.clients.iter().map(bytes_per_second).sum();
        let saturates = |spell: &Spell| {
            let is_active = (spell.start_millis..spell.start_millis + spell.length_millis).contains(start_millis);
            is_active
                && matches!(spell.fault, Fault::DiskBandwidth { bytes_per_second } if bytes_per_second < steady_load)
        };
        self.harm == Harm::FailedRequests
            && self.causes == [Policy::LoadShedding]
            && self.situation.spells.iter().any(saturates)
    }

    /// Whether members that were cut off have refused the attempts of a request in turn, while no quorum existed that
    /// could have served it. Each of them had to assume that the others serve.
    fn has_used_up_its_attempts_without_a_quorum(&self) -> bool {
        let members_out_at = |millis| {
            let active = self
                .situation
                .spells
                .iter()
                .filter(|spell| (spell.start_millis..spell.start_millis + spell.length_millis).contains(&millis));
            let members = active.filter_map(|spell| match spell.fault {
                Fault::Isolated { member } | Fault::Killed { member } | Fault::Stopped { member } => Some(member),
                _ => None,
            });
            members.collect::<BTreeSet<_>>().len()
        };
        let loses_quorum = |spell: &Spell| self.situation.members <= 2 * members_out_at(spell.start_millis);
        let has_few_attempts =
            |client: &Client| client.library == Library::Go { attempts: 3 } && client.only_endpoint.is_none();
        self.harm == Harm::FailedRequests
            && self.causes == [Policy::ClientDiversion]
            && self.with_policies.first_error.as_deref().is_some_and(|error| error.starts_with("no attempt is left"))
            && self.client().is_some_and(has_few_attempts)
            && self.situation.spells.iter().any(loses_quorum)
    }

    /// Whether a watch is canceled as compacted after its only endpoint was down, and only because fast failover has
    /// let the other members write and compact sooner.
    fn has_missed_saved_writes(&self) -> bool {
        let was_down = |member| self.situation.spells.iter().any(|spell| spell.fault == Fault::Killed { member });
        self.harm == Harm::EndedStream
            && self.causes == [Policy::FastFailover]
            && self.with_policies.first_error.as_deref() == Some("required revision has been compacted")
            && self.client().and_then(|client| client.only_endpoint).is_some_and(was_down)
    }

    /// Whether a watch has left an isolated member, and has then waited at another one for no longer than that one was
    /// paused. The pause must have begun during the isolation, or too shortly before it to be noticed. The isolated
    /// member could then not know of it, so only keeping every watch could avoid this.
    fn has_met_a_paused_member(&self) -> bool {
        let can_move = |client: &Client| {
            client.work == Work::BusyWatch && client.library != Library::Plain && client.only_endpoint.is_none()
        };
        let is_hidden_by_an_isolation = |millis| {
            self.situation.spells.iter().any(|spell| {
                let span =
                    spell.start_millis.saturating_sub(PAUSE_UNNOTICED_MILLIS)..spell.start_millis + spell.length_millis;
                matches!(spell.fault, Fault::Isolated { .. }) && span.contains(&millis)
            })
        };
        let is_explained_by = |pause: &Spell| {
            let waited_max = Duration::from_millis(pause.length_millis) + MOVE_TIME_MAX;
            matches!(pause.fault, Fault::Paused { .. })
                && is_hidden_by_an_isolation(pause.start_millis)
                && self.with_policies.longest_pause <= Some(waited_max)
        };
        self.harm == Harm::LongerPause
            && self.causes == [Policy::ClientDiversion]
            && self.client().is_some_and(can_move)
            && self.situation.spells.iter().any(is_explained_by)
    }
}
