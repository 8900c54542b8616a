//! Decides when a follower trusts its link again.
//!
//! A link that drops large packets seems healthy after each reconnect, until the next large write blocks it again.
//! Clients that returned in between would stall each time. After trouble with its link, a follower therefore keeps
//! clients away until a large message has reached its leader.

use super::RoleVitals;
use crate::ids::MemberId;

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Link {
    #[default]
    Trusted,
    /// The link has failed, and no test is in flight.
    Suspect,
    /// A large message is on its way to the leader.
    Testing,
}

impl Link {
    pub(super) fn on_trouble(&mut self) {
        if *self == Self::Trusted {
            *self = Self::Suspect;
        }
    }

    /// Runs at a tick without trouble. Returns the member to send a large message to, if a test is due.
    pub(super) fn on_no_trouble(&mut self, role: &RoleVitals) -> Option<MemberId> {
        // A leader has no member to test against, and a learner sends no client away.
        if role.is_leader || !role.is_voter {
            *self = Self::Trusted;
        }
        if *self != Self::Suspect || role.leader.is_none() {
            return None;
        }
        *self = Self::Testing;
        role.leader
    }

    pub(super) const fn on_tested(&mut self, has_passed: bool) {
        *self = if has_passed { Self::Trusted } else { Self::Suspect };
    }
}
