//! Metrics for password logins and authorization failures.

use detcd_services::stats::refusals::Refusals;

use super::families::Families;

pub(super) fn add(out: &mut Families, refusals: &Refusals) {
    let mut series = out.counters("etcd_server_auth_logins_total", "Total number of password logins, by result.");
    refusals.logins().for_each(|(result, count)| series.count(&[("result", result)], count));
    let help = "Total number of requests rejected by authentication or authorization, by cause.";
    let mut series = out.counters("etcd_server_auth_refusals_total", help);
    refusals.requests().for_each(|(cause, count)| series.count(&[("cause", cause)], count));
}
