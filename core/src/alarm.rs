//! The set of active alarms, by kind and member.
//!
//! Only apply changes it. Invariant: an alarm of kind `None` is never raised.

use alloc::collections::BTreeSet;

use crate::command::AlarmKind;
use crate::ids::MemberId;
use crate::types::Write;
pub use crate::types::rows::Alarm;

/// The active alarms.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct Alarms {
    /// Pairs of kind number and member ID.
    raised: BTreeSet<(i32, MemberId)>,
}

impl Alarms {
    #[must_use]
    pub fn contains(&self, alarm: Alarm) -> bool {
        self.raised.contains(&(alarm.kind.number(), alarm.member))
    }

    /// Whether any member has an active alarm of this kind.
    #[must_use]
    pub fn any(&self, kind: AlarmKind) -> bool {
        self.iter().any(|alarm| alarm.kind == kind)
    }

    /// All active alarms, ordered by kind, then member.
    pub fn iter(&self) -> impl Iterator<Item = Alarm> + '_ {
        self.raised.iter().map(|(kind, member)| Alarm { member: *member, kind: AlarmKind::from_number(*kind) })
    }

    /// The alarms of `kind`, or all alarms for `AlarmKind::None`, as an alarm Get request returns them.
    pub fn of_kind(&self, kind: AlarmKind) -> impl Iterator<Item = Alarm> + '_ {
        self.iter().filter(move |alarm| kind == AlarmKind::None || alarm.kind == kind)
    }

    /// Updates the set from a write produced by apply.
    pub fn on_write(&mut self, write: &Write) {
        match write {
            Write::AlarmRaised(alarm) => {
                assert!(alarm.kind != AlarmKind::None, "an alarm of kind None must not be raised");
                self.raised.insert((alarm.kind.number(), alarm.member));
            }
            Write::AlarmCleared(alarm) => {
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
