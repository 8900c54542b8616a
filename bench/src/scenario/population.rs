//! Single-member scenarios with very many watchers, leases or connections: their memory use and their cost to puts.

use tokio::time::{Instant, sleep};

use super::measure::{idle_percent, micros, millis, run_metered};
use super::{Context, Measured, Scenario};
use crate::cluster::Kind;
use crate::host::process::{anonymous_bytes, raise_open_files};
use crate::load::watchers::{WatchTarget, WatcherPlan, WatcherPool};
use crate::load::{Pace, Plan, Workload, leases};
use crate::report::results::figure;

/// Long enough that no lease expires during a scenario.
const LEASE_SECONDS: i64 = 600;

#[derive(Clone, Copy)]
enum Population {
    /// Single-key watchers. Each stream has its own connection.
    Watchers {
        watchers: usize,
        streams: usize,
    },
    Leases(i64),
}

pub(super) fn scenarios<'a>(context: &'a Context<'a>) -> Vec<Scenario<'a>> {
    let options = context.options;
    let puts = options.scaled(2_000, 200);
    let scenario = |name, population| {
        let setup = match population {
            Population::Watchers { watchers, streams } => {
                format!("{watchers} single-key watchers are created on {streams} connections")
            }
            Population::Leases(count) => format!("{count} leases are granted"),
        };
        let description = format!(
            "{setup}. Memory is measured while idle. Then {puts} puts per second follow, to watched keys if there \
             are any."
        );
        Scenario::new(name, description, move |kind| measure(context, kind, population, puts))
    };
    let connections = options.scaled(10_000, 20);
    vec![
        scenario(
            "many watchers",
            Population::Watchers { watchers: options.scaled(100_000, 100), streams: options.scaled(100, 4) },
        ),
        scenario("many leases", Population::Leases(options.scaled(100_000, 100))),
        scenario("many connections", Population::Watchers { watchers: connections, streams: connections }),
    ]
}

async fn measure(context: &Context<'_>, kind: Kind, population: Population, per_second: u64) -> Measured {
    raise_open_files()?;
    let server = context.cluster(kind, 1).await?;
    let mut shape = context.shape(Workload::Put);
    let started = Instant::now();
    let pool = match population {
        Population::Watchers { watchers, streams } => {
            shape.keys = watchers as u64;
            let target = WatchTarget::OwnKey;
            let plan = WatcherPlan { server: server.address(), connections: streams, streams, watchers, target };
            Some(WatcherPool::start(plan).await?)
        }
        Population::Leases(count) => {
            leases::grant(server.address(), context.clients, count, LEASE_SECONDS).await?;
            None
        }
    };
    let setup_time = started.elapsed();

    sleep(context.options.warm_up()).await;
    let idle = idle_percent(&server, context.options.measured()).await?;
    let memory = anonymous_bytes(server.process_ids()[0])?;
    let plan = Plan { pace: Pace::Scheduled { per_second }, ..context.plan(&server, context.clients, shape) };
    let (report, cost) = run_metered(&server, &plan, server.access()).await?;
    if let Some(pool) = pool {
        pool.finish(report.completed).await?;
    }
    Ok(vec![
        figure("all created, s", 2, setup_time.as_secs_f64()),
        figure("anonymous memory MB", 0, memory as f64 / 1e6),
        figure("idle, % of a core", 2, idle),
        figure("put p99 ms", 2, millis(&report.latency, 0.99)),
        figure("CPU µs/put", 1, micros(cost.server, report.requests())),
    ])
}
