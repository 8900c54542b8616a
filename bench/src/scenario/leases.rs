//! What it costs to grant, renew and expire leases.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::measure::{load_figures, metered, micros, millis};
use super::{Context, Measured, Scenario};
use crate::cluster::Kind;
use crate::load::{LoadError, leases};
use crate::report::results::figure;

/// How long past their TTL leases may take to expire.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn scenarios<'a>(context: &'a Context<'a>) -> Vec<Scenario<'a>> {
    let clients = context.clients;
    let count = context.options.scaled(10_000, 100);
    let seconds = context.options.scaled(10, 2);
    let renewals = format!("{clients} clients each renew one lease in a closed loop, each on its own stream.");
    let grants = format!(
        "{count} leases with a TTL of {seconds} s are granted to {clients} clients and left to expire. CPU per expiry \
         covers the time from the first expiry until no lease is left, polled twice per second."
    );
    vec![
        Scenario::new("lease keep-alive", renewals, |kind| keep_alive(context, kind))
            .at_most_of_etcd("CPU µs/keep-alive", 0.4),
        Scenario::new("lease grant", grants, move |kind| grant(context, kind, count, seconds)),
    ]
}

async fn keep_alive(context: &Context<'_>, kind: Kind) -> Measured {
    let server = context.cluster(kind, 1).await?;
    let times = (context.options.warm_up(), context.options.measured());
    let (report, cost) =
        metered(&server, async |on_edge| leases::keep_alive(server.address(), context.clients, times, on_edge).await)
            .await?;
    Ok(load_figures("keep-alive", &report.latency, cost))
}

async fn grant(context: &Context<'_>, kind: Kind, count: i64, seconds: i64) -> Measured {
    let server = context.cluster(kind, 1).await?;
    let time_to_live = Duration::from_secs(seconds.unsigned_abs());
    let mut meter = server.meter()?;
    let first_expiry = Instant::now() + time_to_live;
    let grant_report = leases::grant(server.address(), context.clients, count, seconds).await?;
    let last_expiry = Instant::now() + time_to_live;
    let grant_cost = meter.read()?;
    // Half a TTL before the first expiry, all leases must still exist.
    sleep_until(first_expiry - time_to_live / 2).await;
    let alive = leases::count(server.address()).await?;
    if alive as i64 != count {
        return Err(LoadError::Aborted(format!("only {alive} of {count} leases exist before expiry")).into());
    }
    sleep_until(first_expiry).await;
    meter.restart();
    // Poll sparingly: listing all leases also costs server CPU.
    let poll_interval = Duration::from_millis(context.options.scaled(500, 100));
    while 0 < leases::count(server.address()).await? {
        if last_expiry + EXPIRY_TIMEOUT < Instant::now() {
            return Err(LoadError::Aborted("leases did not expire".to_owned()).into());
        }
        sleep(poll_interval).await;
    }
    Ok(vec![
        figure("all granted, s", 2, grant_report.elapsed.as_secs_f64()),
        figure("grant p99 ms", 2, millis(&grant_report.latency, 0.99)),
        figure("CPU µs/grant", 1, micros(grant_cost.server, count.unsigned_abs())),
        figure("last expiry after its TTL, s", 1, last_expiry.elapsed().as_secs_f64()),
        figure("CPU µs/expiry", 1, micros(meter.read()?.server, count.unsigned_abs())),
    ])
}
