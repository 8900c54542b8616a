//! Raised alarms: which members, and of which kind.
//!
//! A plain set, changed only by apply. Invariant: an alarm without a kind is never raised.

use alloc::collections::BTreeSet;

use crate::command::AlarmKind;
use crate::ids::MemberId;
use crate::types::Write;
pub use crate::types::rows::Alarm;

/// All raised alarms.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Alarms {
    /// The kind's number and the member, in this order.
    raised: BTreeSet<(i32, MemberId)>,
}

impl Alarms {
    /// Whether this alarm is raised.
    #[must_use]
    pub fn contains(&self, alarm: Alarm) -> bool {
        self.raised.contains(&(alarm.kind.number(), alarm.member))
    }

    /// Whether any member's alarm of this kind is raised.
    #[must_use]
    pub fn any(&self, kind: AlarmKind) -> bool {
        self.iter().any(|alarm| alarm.kind == kind)
    }

    /// Every raised alarm, by kind and member.
    pub fn iter(&self) -> impl Iterator<Item = Alarm> + '_ {
        self.raised.iter().map(|(kind, member)| Alarm { member: *member, kind: AlarmKind::from_number(*kind) })
    }

    /// Those of a kind, or all if none is named: the answer to a question for alarms.
    pub fn of_kind(&self, kind: AlarmKind) -> impl Iterator<Item = Alarm> + '_ {
        self.iter().filter(move |alarm| kind == AlarmKind::None || alarm.kind == kind)
    }

    /// Takes in what apply decided.
    pub fn on_write(&mut self, write: &Write) {
        match write {
            Write::AlarmRaised(alarm) => {
                assert!(alarm.kind != AlarmKind::None, "apply raises no alarm without a kind");
                self.raised.insert((alarm.kind.number(), alarm.member));
            }
            Write::AlarmLowered(alarm) => {
                self.raised.remove(&(alarm.kind.number(), alarm.member));
            }
            _ => {}
        }
    }
}

impl FromIterator<Alarm> for Alarms {
    fn from_iter<T: IntoIterator<Item = Alarm>>(alarms: T) -> Self {
        Self { raised: alarms.into_iter().map(|alarm| (alarm.kind.number(), alarm.member)).collect() }
    }
}
