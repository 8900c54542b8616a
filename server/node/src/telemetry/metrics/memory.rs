//! Memory budget metrics, by consumer.

use detcd_io::memory::{Consumer, MemoryBudget, process};
use detcd_io::store::backend::Backend;
use detcd_services::context::ServerContext;

use super::families::Families;

pub(super) fn add<B: Backend>(out: &mut Families, member: &ServerContext<B>) {
    let usage = process::usage();
    out.gauges(
        "etcd_server_memory_anonymous_bytes",
        "Anonymous memory of the process, with estimates for its sockets; 0 if it is not measured.",
    )
    .gauge(&[], usage.used as f64);
    out.gauges("etcd_server_memory_limit_bytes", "The memory available to the process.").gauge(&[], usage.limit as f64);
    let budget = member.sample_memory();
    let mut gauges = |name, help, bytes: fn(&MemoryBudget, Consumer) -> usize| {
        let mut series = out.gauges(name, help);
        for consumer in Consumer::ALL {
            series.gauge(&[("consumer", consumer.name())], bytes(budget, consumer) as f64);
        }
    };
    gauges("etcd_server_memory_budget_bytes", "A consumer's share of --memory-budget.", MemoryBudget::limit);
    gauges("etcd_server_memory_used_bytes", "Bytes currently held by a consumer.", MemoryBudget::used);
    gauges("etcd_server_memory_peak_bytes", "Peak bytes held by a consumer.", MemoryBudget::peak);
    let help = "Requests and watches refused because a consumer's share was exhausted.";
    let mut series = out.counters("etcd_server_memory_refusals_total", help);
    for consumer in Consumer::ALL {
        series.count(&[("consumer", consumer.name())], budget.refusals(consumer));
    }
}
