//! The overhead of authentication, the audit log, continuous backup, TLS and the JSON gateway.

use std::time::Duration;

use super::measure::{load_figures, metered, micros, run_metered};
use super::requests::closed_loop;
use super::{Context, Measured, Scenario, ScenarioError};
use crate::cluster::{Cluster, ClusterSpec, Kind};
use crate::load::{Access, Plan, Span, Workload, gateway, users};
use crate::report::results::{Goal, figure};

/// How long each of the compared servers is measured before switching to the next.
const TIME_SLICE: Duration = Duration::from_millis(200);

/// What one server has done in all of its time slices.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    /// The CPU time within the measurement windows, and the requests that it covers.
    cpu: Duration,
    measured: u64,
    /// All requests, including those of the warm-ups.
    completed: u64,
}

pub(super) fn scenarios<'a>(context: &'a Context<'a>) -> Vec<Scenario<'a>> {
    let clients = context.clients;
    let over_tls = |unit: &'static str, workload| {
        let description = format!("{clients} clients in a closed loop, over TLS 1.3 (AES-128-GCM).");
        let spec = move |kind| ClusterSpec { has_tls: true, ..context.spec(kind) };
        Scenario::new(format!("{unit} over TLS"), description, move |kind| {
            closed_loop(context, spec(kind), workload, clients, unit)
        })
    };
    let users_description = format!(
        "{clients} clients put, then read, in a closed loop, alternating between servers without and with auth."
    );
    let features_description = format!(
        "{clients} clients put in a closed loop, alternating between a plain member, one with an audit log in a file, \
         and one that backs up to a directory every second."
    );
    let features = Scenario::new("audit log and backup", features_description, |_| features(context));
    let json_description =
        format!("{clients} clients send JSON puts over HTTP/1.1 in a closed loop, one connection each.");
    vec![
        Scenario::new("users", users_description, |kind| auth(context, kind))
            .goal("CPU/put, with / without", Goal::AtMost(1.1))
            .goal("CPU/range, with / without", Goal::AtMost(1.1)),
        Scenario { kinds: &[Kind::Detcd], ..features },
        over_tls("put", Workload::Put).at_most_of_etcd("CPU µs/put", 0.45),
        over_tls("range", Workload::LinearizableRange),
        Scenario::new("put in JSON", json_description, |kind| json(context, kind)).at_most_of_etcd("CPU µs/put", 0.4),
    ]
}

/// Runs a workload on the servers in turns. The turns are short, because the machine's speed varies more within a
/// second than the servers differ.
async fn alternate(
    context: &Context<'_>,
    sides: &[(Cluster, Access)],
    workload: Workload,
) -> Result<Vec<Usage>, ScenarioError> {
    let span = Span::Window { warm_up: TIME_SLICE / 4, measured: TIME_SLICE };
    let mut usages = vec![Usage::default(); sides.len()];
    for _ in 0..context.options.measured().as_millis().div_ceil(TIME_SLICE.as_millis()) {
        for ((server, access), usage) in sides.iter().zip(&mut usages) {
            let plan = Plan { span, ..context.plan(server, context.clients, context.shape(workload)) };
            let (report, cost) = run_metered(server, &plan, access).await?;
            usage.cpu += cost.server;
            usage.measured += report.requests();
            usage.completed += report.completed;
        }
    }
    Ok(usages)
}

async fn auth(context: &Context<'_>, kind: Kind) -> Measured {
    let plain = context.cluster(kind, 1).await?;
    let secured = context.cluster(kind, 1).await?;
    let user = users::enable_auth(secured.address(), secured.access()).await?;
    let sides = [(plain, Access::default()), (secured, user)];
    for (server, access) in &sides {
        context.preload(server, access, context.shape(Workload::Put)).await?;
    }
    let mut figures = Vec::new();
    for (unit, workload) in [("put", Workload::Put), ("range", Workload::LinearizableRange)] {
        let usages = alternate(context, &sides, workload).await?;
        let [without, with] = [usages[0], usages[1]].map(|usage| micros(usage.cpu, usage.measured));
        figures.extend([
            figure(format!("CPU µs/{unit}, without users"), 1, without),
            figure(format!("CPU µs/{unit}, with users"), 1, with),
            figure(format!("CPU/{unit}, with / without"), 2, with / without),
        ]);
    }
    Ok(figures)
}

/// The CPU time covers all slices, because uploads also run between them.
async fn features(context: &Context<'_>) -> Measured {
    let temp_dir = tempfile::tempdir_in(&context.options.directory)?;
    let directory = std::path::absolute(temp_dir.path())?;
    let audit_log = vec![format!("--audit-log-outputs={}/audit.log", directory.display())];
    let backup = vec![format!("--backup-url=file://{}/archive", directory.display()), "--backup-interval=1s".into()];
    let mut sides = Vec::new();
    for flags in [Vec::new(), audit_log, backup] {
        let mut spec = context.spec(Kind::Detcd);
        spec.flags.extend(flags);
        sides.push((context.start(spec).await?, Access::default()));
    }
    let meters = sides.iter().map(|(server, _)| server.meter()).collect::<Result<Vec<_>, _>>()?;
    let usages = alternate(context, &sides, Workload::Put).await?;
    let per_put = |side: usize| meters[side].read().map(|cost| micros(cost.server, usages[side].completed));
    let plain = per_put(0)?;
    Ok(vec![
        figure("CPU µs/put, without either", 1, plain),
        figure("CPU/put, with an audit log / without", 2, per_put(1)? / plain),
        figure("CPU/put, with a backup / without", 2, per_put(2)? / plain),
    ])
}

async fn json(context: &Context<'_>, kind: Kind) -> Measured {
    let server = context.cluster(kind, 1).await?;
    let load = (context.clients, context.shape(Workload::Put));
    let times = (context.options.warm_up(), context.options.measured());
    let (report, cost) =
        metered(&server, async |on_edge| gateway::put(server.address(), load, times, on_edge).await).await?;
    Ok(load_figures("put", &report.latency, cost))
}
