//! Metrics of automatic membership.

use detcd_services::auto_cluster::AgentStats;
use prometheus::TextEncoder;

use super::families::Families;

pub(super) fn add(out: &mut Families, stats: AgentStats) {
    let mut states = out.gauges("etcd_auto_cluster_state", "1 for this member's state in automatic membership.");
    for state in AgentStats::STATES {
        states.gauge(&[("state", state)], f64::from(u8::from(state == stats.state)));
    }
    out.gauge("etcd_auto_cluster_desired_size", "The desired number of members.", stats.desired_size as f64);
    let help = "The recovery that this member's data descends from, or 0.";
    out.gauge("etcd_auto_cluster_generation", help, stats.generation as f64);
    let help = "Number of member.removed directories in the data directory, as of the last start.";
    out.gauge("etcd_auto_cluster_set_aside_directories", help, stats.set_aside as f64);
    let mut changes = out.counters("etcd_auto_cluster_changes_total", "Membership changes by this member as leader.");
    changes.count(&[("result", "success")], stats.changes);
    changes.count(&[("result", "failure")], stats.failed_changes);
}

/// The metrics of a member that does not run Raft.
pub(crate) fn render_while_waiting(stats: AgentStats) -> String {
    let mut out = Families::default();
    add(&mut out, stats);
    // The scrape succeeds, so only this fires the existing alerts.
    if stats.state != "surplus" {
        out.gauge("etcd_server_has_leader", "Whether or not a leader exists. 1 is existence, 0 is not.", 0.0);
    }
    TextEncoder::new().encode_to_string(&out.into_all()).expect("every metric has a name and a help text")
}
