//! The metrics of load shedding.

use detcd_core::admission::Refusal;
use detcd_io::refusals::RefusalCounters;
use detcd_services::request::shedder::{Queue, Shedder};

use super::families::Families;

pub(super) fn add(out: &mut Families, shedder: &Shedder, refusals: &RefusalCounters) {
    let help = "Requests that this member has refused, by the gate that refused them.";
    let mut series = out.counters("etcd_server_requests_refused_total", help);
    for refusal in Refusal::ALL {
        series.count(&[("gate", refusal.label())], refusals.get(refusal));
    }
    let rejections = shedder.rejections();
    let help = "Requests that were rejected because of overload, by the queue in which they waited.";
    let mut series = out.counters("etcd_server_requests_shed_total", help);
    for queue in Queue::ALL {
        series.count(&[("queue", queue.name())], refusals.get(queue.refusal()));
    }
    let help = "Shed requests by client host. A series ends a minute after its last increase.";
    let mut series = out.counters("etcd_server_client_requests_shed_total", help);
    for (host, (count, _)) in rejections.hosts {
        series.count(&[("client", &host.to_string())], count);
    }
    let help = "Writes that wait until earlier proposals are applied.";
    out.gauge("etcd_server_writes_waiting", help, shedder.waiting_writes() as f64);
    let help = "Writes that were held back because the member was too busy to serve its watchers.";
    out.counter("etcd_server_writes_held_for_watchers_total", help, shedder.held_writes());
}
