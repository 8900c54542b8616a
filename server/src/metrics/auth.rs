//! Metrics for password logins and authorization failures.

use detcd_server::auth::refusals::Refusals;

use super::families::Families;

pub(super) fn add(out: &mut Families, refusals: &Refusals) {
    let mut series = out.counters("etcd_server_auth_logins_total", "Logins with a password, by what became of them.");
    refusals.logins().for_each(|(result, count)| series.count(&[("result", result)], count));
    let help = "Requests that were refused for want of a user or a right, by cause.";
    let mut series = out.counters("etcd_server_auth_refusals_total", help);
    refusals.requests().for_each(|(cause, count)| series.count(&[("cause", cause)], count));
}
