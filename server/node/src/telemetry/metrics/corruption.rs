//! The metrics for members whose data differs from the majority's.

use std::sync::atomic::Ordering;

use detcd_io::stats::slow::excerpt;
use detcd_services::stats::counters::ServiceCounters;
use detcd_services::stats::findings::Divergence;

use super::families::Families;

/// `/metrics` is unauthenticated, so key labels are omitted while authentication is enabled.
pub(super) fn add(out: &mut Families, counters: &ServiceCounters, is_auth_enabled: bool) {
    let help = "Members whose leases, users or roles differ from this leader's.";
    out.gauges("etcd_server_metadata_mismatches", help)
        .gauge(&[], counters.metadata_mismatches.load(Ordering::Relaxed) as f64);
    let help = "First revision at which this leader found a member's data inconsistent, with the keys changed in it; 0 once consistent again. server_id 0 means all members.";
    let mut series = out.gauges("etcd_server_corrupt_revision", help);
    for (member, finding) in counters.corruption.read() {
        let (revision, keys) = match finding.divergence {
            Some(Divergence::Revision(revision, keys)) if !is_auth_enabled => (revision, Some(keys)),
            Some(Divergence::Revision(revision, _) | Divergence::AtOrBefore(revision)) => (revision, None),
            None => (finding.revision, None),
        };
        let member = member.to_string();
        match keys.map(|keys| keys.map(|key| excerpt(&key))) {
            Some([first, last]) => {
                series.gauge(&[("first_key", &first), ("last_key", &last), ("server_id", &member)], revision as f64)
            }
            None => series.gauge(&[("server_id", &member)], revision as f64),
        };
    }
}
