//! Members that were found to hold other data than most.

use detcd_server::corruption::found::Found;

use super::families::Families;

pub(super) fn add(out: &mut Families, found: &Found) {
    let help = "The revision at which this leader found a member's data to differ, 0 once they do not; server_id 0 stands for all members.";
    let mut series = out.gauges("etcd_server_corrupt_revision", help);
    for (member, revision) in found.read() {
        series.gauge(&[("server_id", &member.to_string())], revision as f64);
    }
}
