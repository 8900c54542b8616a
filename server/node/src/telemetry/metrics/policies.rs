//! The metric that shows which automatic policies are disabled.

use detcd_core::policy::{Policies, Policy};

use super::families::Families;

pub(super) fn add(out: &mut Families, policies: Policies) {
    let help = "1 if the operator has disabled this automatic policy on this member, and 0 otherwise.";
    let mut series = out.gauges("etcd_server_policy_disabled", help);
    for policy in Policy::ALL {
        series.gauge(&[("policy", policy.name())], if policies.is_enabled(policy) { 0.0 } else { 1.0 });
    }
}
