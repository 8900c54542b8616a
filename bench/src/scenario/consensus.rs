//! Three-member scenarios: the cost of consensus, failover time and follower catch-up.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::context::{HALF_READS, ReferenceLoad};
use super::measure::{generator, millis, requests_in, run_metered};
use super::requests::closed_loop;
use super::{Context, Measured, Scenario, ScenarioError};
use crate::cluster::{ClusterSpec, Kind};
use crate::load::requests::Rpc;
use crate::load::{LoadError, Pace, Plan, Shape, Span, Workload, run};
use crate::report::results::{Goal, figure};
use crate::report::stats::Spread;

const MEMBERS: usize = 3;
/// Interval between put attempts during a failover.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);

pub(super) fn scenarios<'a>(context: &'a Context<'a>) -> Vec<Scenario<'a>> {
    let options = context.options;
    let many = options.scaled(1_000, 50);
    let requests = |name, unit: &'static str, workload, clients| {
        let description = format!(
            "three members on this machine, and a closed loop of {unit}s with a concurrency of {clients}. The \
             connections are spread over the members, and ranges are linearizable."
        );
        let spec = move |kind| ClusterSpec { members: MEMBERS, ..context.spec(kind) };
        Scenario::new(name, description, move |kind| closed_loop(context, spec(kind), workload, clients, unit))
    };
    let rate = options.rate.unwrap_or_else(|| options.scaled(10_000, 200));
    let fixed_rate_description = format!(
        "{many} clients of three members send {rate} requests per second, half puts and half linearizable single-key \
         reads. Latency counts from a request's scheduled start."
    );
    let kills = options.scaled(20, 1);
    let failover_description = format!(
        "the leader is killed with SIGKILL, {kills} times per round. Measures the time until a put succeeds on a \
         survivor, tried every 5 ms. Timeouts are the defaults."
    );
    let catch_up_description = format!(
        "a follower is killed and restarted {} puts later. Measures the time to reach the leader's applied index as of \
         the restart. Meanwhile {} clients put to the other members at half of etcd's cluster capacity.",
        options.dataset, context.clients,
    );
    vec![
        requests("cluster put one", "put", Workload::Put, 1)
            .at_most_of_etcd("p50 ms", 0.7)
            .at_most_of_etcd("CPU µs/put, all members", 1.0 / 3.0),
        requests("cluster put many", "put", Workload::Put, many)
            .goal("puts/s", Goal::AtLeastOf(Kind::Etcd, 2.5))
            .at_most_of_etcd("p99 ms", 0.4)
            .at_most_of_etcd("CPU µs/put, all members", 1.0 / 3.0),
        requests("cluster range", "range", Workload::LinearizableRange, many)
            .goal("ranges/s", Goal::AtLeastOf(Kind::Etcd, 1.8)),
        Scenario::new("cluster fixed rate", fixed_rate_description, move |kind| fixed_rate(context, kind, many, rate)),
        Scenario::new("cluster failover", failover_description, move |kind| failover(context, kind, kills))
            .at_most_of_etcd("kill to next put, median ms", 0.25),
        Scenario::new("cluster catch-up", catch_up_description, move |kind| catch_up(context, kind, many))
            .at_most_of_etcd("start to caught up, s", 1.0 / 3.0)
            // The baseline is three up-to-date members. Before the catch-up, only two share the machine.
            .goal("put p99, during / after", Goal::AtMost(1.7)),
    ]
}

async fn fixed_rate(context: &Context<'_>, kind: Kind, clients: usize, per_second: u64) -> Measured {
    let cluster = context.cluster(kind, MEMBERS).await?;
    let shape = context.shape(HALF_READS);
    context.preload(&cluster, cluster.access(), shape).await?;
    let plan = Plan { pace: Pace::Scheduled { per_second }, ..context.plan(&cluster, clients, shape) };
    let (report, cost) = run_metered(&cluster, &plan, cluster.access()).await?;
    Ok(vec![
        figure("requests/s", 0, report.per_second()),
        figure("put p50 ms", 2, millis(report.for_rpc(Rpc::Put), 0.5)),
        figure("put p99 ms", 2, millis(report.for_rpc(Rpc::Put), 0.99)),
        figure("range p50 ms", 2, millis(report.for_rpc(Rpc::Range), 0.5)),
        figure("range p99 ms", 2, millis(report.for_rpc(Rpc::Range), 0.99)),
        generator(cost),
    ])
}

async fn failover(context: &Context<'_>, kind: Kind, kills: usize) -> Measured {
    let mut cluster = context.cluster(kind, MEMBERS).await?;
    let mut times = Vec::new();
    for _ in 0..kills {
        let leader = cluster.leader().await?;
        let survivors: Vec<usize> = (0..MEMBERS).filter(|&member| member != leader).collect();
        let killed_at = Instant::now();
        cluster.kill(leader);
        cluster.wait_for_put(&survivors, |_| PROBE_INTERVAL).await?;
        times.push(killed_at.elapsed().as_secs_f64() * 1e3);
        cluster.start_member(leader)?;
        cluster.wait_until_serving(leader).await?;
        cluster.wait_until_caught_up(leader, survivors[0]).await?;
        sleep(context.settle / 5).await;
    }
    let spread = Spread::of(&times).ok_or(LoadError::NoResponses)?;
    Ok(vec![
        figure("kill to next put, median ms", 0, spread.median),
        figure("kill to next put, longest ms", 0, spread.max),
    ])
}

/// Restarts a follower that has missed many entries, while the other members serve requests.
async fn catch_up(context: &Context<'_>, kind: Kind, preload_clients: usize) -> Measured {
    let per_second = context.half_capacity(ReferenceLoad::Puts { members: MEMBERS }).await?;
    let mut cluster = context.cluster(kind, MEMBERS).await?;
    let leader = cluster.leader().await?;
    let [stopped, other] = [(leader + 1) % MEMBERS, (leader + 2) % MEMBERS];
    cluster.kill(stopped);
    let servers = [leader, other, leader].map(|member| cluster.configs()[member].client);
    let shape = Shape { keys: context.options.dataset, ..context.shape(Workload::Put) };
    let span = Span::Count(context.options.dataset);
    run(&Plan { servers, span, ..context.plan(&cluster, preload_clients, shape) }, |_| ()).await?;
    sleep(context.settle).await;

    let span = requests_in(context.window, per_second);
    let plan =
        Plan { servers, span, pace: Pace::Scheduled { per_second }, ..context.plan(&cluster, context.clients, shape) };
    let put_p99 = async || Ok::<_, ScenarioError>(millis(&run(&plan, |_| ()).await?.latency, 0.99));
    let before = put_p99().await?;
    let started = Instant::now();
    cluster.start_member(stopped)?;
    let catch_up = async {
        cluster.wait_until_caught_up(stopped, leader).await?;
        Ok(started.elapsed())
    };
    let (elapsed, during) = tokio::try_join!(catch_up, put_p99())?;
    // From now on the member shares CPUs and disk with the others, which adds latency even after it has caught up.
    let after = put_p99().await?;
    Ok(vec![
        figure("start to caught up, s", 2, elapsed.as_secs_f64()),
        figure("put p99 ms, before", 2, before),
        figure("put p99 ms, during", 2, during),
        figure("put p99 ms, after", 2, after),
        figure("put p99, during / before", 2, during / before),
        figure("put p99, during / after", 2, during / after),
    ])
}
