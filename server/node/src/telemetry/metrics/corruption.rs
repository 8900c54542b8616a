//! The metric for members whose data differs from the majority's.

use detcd_io::stats::slow::excerpt;
use detcd_services::stats::findings::{Divergence, Findings};

use super::families::Families;

/// `/metrics` is unauthenticated, so key labels are omitted while authentication is enabled.
pub(super) fn add(out: &mut Families, findings: &Findings, is_auth_enabled: bool) {
    let help = "First revision at which this leader found a member's data inconsistent, with the keys changed in it; 0 once consistent again. server_id 0 means all members.";
    let mut series = out.gauges("etcd_server_corrupt_revision", help);
    for (member, finding) in findings.read() {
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
