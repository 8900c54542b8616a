//! Single-key requests to one member, in a closed loop. A scenario's name ends with its number of clients.

use super::measure::{load_figures, run_metered};
use super::{Context, Measured, Scenario};
use crate::cluster::{ClusterSpec, Kind};
use crate::load::Workload;
use crate::report::results::Goal;

const CPU: &str = "CPU µs/request";

pub(super) fn scenarios<'a>(context: &'a Context<'a>) -> Vec<Scenario<'a>> {
    let row = |name: &str, workload, clients| {
        let description = format!("a closed loop with a concurrency of {clients}.");
        let measure = move |kind| closed_loop(context, context.spec(kind), workload, clients, "request");
        Scenario::new(format!("{name} {clients}"), description, measure)
    };
    let put = |clients| Scenario { kinds: &Kind::ALL, ..row("put", Workload::Put, clients) };
    let range = |clients| row("range, linearizable", Workload::LinearizableRange, clients).at_most_of_etcd(CPU, 0.5);
    let clients = context.clients;
    let many = context.options.scaled(1_000, 100);
    vec![
        put(1).at_most_of_etcd(CPU, 0.33).at_most_of_etcd("p50 ms", 0.7),
        put(clients).at_most_of_etcd(CPU, 0.35).at_most_of_etcd("p99 ms", 0.5),
        put(many)
            .at_most_of_etcd(CPU, 0.4)
            .at_most_of_etcd("p99 ms", 0.5)
            .goal("requests/s", Goal::AtLeastOf(Kind::Etcd, 2.0))
            .goal("requests/s", Goal::AtLeastOf(Kind::Floor, 0.75)),
        range(1),
        range(clients),
        range(many),
        row("range, serializable", Workload::SerializableRange, clients),
        row("txn", Workload::Txn, clients),
        row("mixed 90/10", Workload::Mixed { reads_percent: 90 }, clients),
    ]
}

/// Starts a cluster, and measures clients whose connections are spread over its members. `unit` names one request.
pub(super) async fn closed_loop(
    context: &Context<'_>,
    spec: ClusterSpec,
    workload: Workload,
    clients: usize,
    unit: &str,
) -> Measured {
    let cluster = context.start(spec).await?;
    let shape = context.shape(workload);
    if workload != Workload::Put {
        context.preload(&cluster, cluster.access(), shape).await?;
    }
    let (report, cost) = run_metered(&cluster, &context.plan(&cluster, clients, shape), cluster.access()).await?;
    Ok(load_figures(unit, &report.latency, cost))
}
