//! The memory budget, by consumer.

use detcd_io::memory::{Consumer, MemoryBudget};

use super::families::Families;

pub(super) fn add(out: &mut Families, budget: &MemoryBudget) {
    let mut gauges = |name, help, bytes: fn(&MemoryBudget, Consumer) -> usize| {
        let mut series = out.gauges(name, help);
        for consumer in Consumer::ALL {
            series.gauge(&[("consumer", consumer.name())], bytes(budget, consumer) as f64);
        }
    };
    gauges("etcd_server_memory_budget_bytes", "A consumer's share of --memory-budget.", MemoryBudget::limit);
    gauges("etcd_server_memory_used_bytes", "Bytes that a consumer holds.", MemoryBudget::used);
    gauges("etcd_server_memory_peak_bytes", "The most bytes that a consumer has held.", MemoryBudget::peak);
    let help = "Requests and watches refused because a consumer's share was exhausted.";
    let mut series = out.counters("etcd_server_memory_refusals_total", help);
    for consumer in Consumer::ALL {
        series.count(&[("consumer", consumer.name())], budget.refusals(consumer));
    }
}
