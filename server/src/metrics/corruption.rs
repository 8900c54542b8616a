//! The metric for members whose data differs from the majority's.

use detcd_io::stats::slow::excerpt;
use detcd_server::corruption::found::Found;
use detcd_server::corruption::place::Place;

use super::families::Families;

/// `/metrics` is unauthenticated, so key labels are omitted while authentication is enabled.
pub(super) fn add(out: &mut Families, found: &Found, is_auth_enabled: bool) {
    let help = "The first revision at which this leader knows a member's data to differ, with the keys that it changed; 0 once they do not. server_id 0 stands for all members.";
    let mut series = out.gauges("etcd_server_corrupt_revision", help);
    for (member, finding) in found.read() {
        let (revision, keys) = match finding.place {
            Some(Place::Revision(revision, keys)) if !is_auth_enabled => (revision, Some(keys)),
            Some(Place::Revision(revision, _) | Place::UpTo(revision)) => (revision, None),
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
