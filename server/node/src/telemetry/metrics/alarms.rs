//! The alarm metric. Once a scrape has seen an alarm, its series stays and reports 0 after the alarm is disarmed.

use std::collections::BTreeSet;
use std::sync::Mutex;

use detcd_core::alarm::Alarms;
use detcd_core::command::AlarmKind;
use detcd_core::ids::MemberId;

use super::families::Families;

/// Every alarm that a scrape has reported.
#[derive(Debug, Default)]
pub(super) struct AlarmMetrics {
    seen: Mutex<BTreeSet<(MemberId, &'static str)>>,
}

impl AlarmMetrics {
    pub(super) fn add(&self, out: &mut Families, alarms: &Alarms) {
        let kind_name = |kind| match kind {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
            AlarmKind::None | AlarmKind::Unknown(_) => "UNKNOWN",
        };
        let active: BTreeSet<_> = alarms.iter().map(|alarm| (alarm.member, kind_name(alarm.kind))).collect();
        let mut seen = self.seen.lock().expect("a panic aborts the process");
        seen.extend(&active);
        let mut series =
            out.gauges("etcd_debugging_server_alarms", "Alarms by member and type. 1 if active, 0 if disarmed.");
        for alarm @ (member, kind) in &*seen {
            let value = if active.contains(alarm) { 1.0 } else { 0.0 };
            series.gauge(&[("alarm_type", kind), ("server_id", &member.to_string())], value);
        }
    }
}
