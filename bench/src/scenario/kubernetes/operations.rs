//! Measures one operation at a time on the store that the load left: updates, counts, lists and starts after a crash.

use std::sync::Arc;

use tokio::time::Instant;

use super::api::{Client, ListMode, expect_count};
use super::arrivals::closed_loop;
use super::cache::Cache;
use super::host;
use super::objects::Resource;
use super::settings::Settings;
use super::writes::Writer;
use crate::cluster::Cluster;
use crate::load::client::Caller;
use crate::load::{Latency, LoadError};
use crate::report::results::{Figure, figure};
use crate::scenario::ScenarioError;
use crate::scenario::measure::{micros, millis};

const CLIENTS: usize = 64;
const COUNTS: usize = 21;

fn updates(settings: &Settings) -> u64 {
    (settings.pods / 3).min(50_000)
}

fn updates_before_crash(settings: &Settings) -> u64 {
    updates(settings) / 10
}

pub(super) fn describe(settings: &Settings) -> String {
    format!(
        "After the load, each operation is measured alone. CPU per update covers {} guarded pod updates from {CLIENTS} \
         closed-loop clients, with three watchers. The leader serves {COUNTS} counts and two lists. A follower, or the \
         only member, is killed with SIGKILL right after {} more updates, and its start is timed until it acknowledges \
         a put. Before the cold start, its data directory is evicted from the page cache.",
        updates(settings),
        updates_before_crash(settings),
    )
}

/// Returns the revision of the last update.
async fn update(pods: &Arc<Writer>, count: u64) -> Result<i64, LoadError> {
    let revisions = closed_loop(0..count, CLIENTS, |number| Arc::clone(pods).write(number)).await?;
    revisions.into_iter().max().ok_or(LoadError::NoResponses)
}

pub(super) async fn update_cpu(
    cluster: &Cluster,
    settings: &Settings,
    pods: &Arc<Writer>,
    caches: &[Arc<Cache>],
    figures: &mut Vec<Figure>,
) -> Result<(), ScenarioError> {
    let client = &pods.clients[0];
    let count = updates(settings);
    // Removes the load's history, so that the measured compaction is not charged for it.
    client.compact(client.revision().await?, true).await?;
    let meter = cluster.meter()?;
    let revision = update(pods, count).await?;
    for cache in caches {
        cache.wait_for(revision).await?;
    }
    figures.push(figure("CPU per pod update, µs", 0, micros(meter.read()?.server, count)));
    client.compact(revision, true).await?;
    figures.push(figure("CPU per pod update with compaction, µs", 0, micros(meter.read()?.server, count)));
    Ok(())
}

pub(super) async fn reads(
    cluster: &Cluster,
    settings: &Settings,
    figures: &mut Vec<Figure>,
) -> Result<(), ScenarioError> {
    let leader = cluster.configs()[cluster.leader().await?].client;
    let client = Client::new(Caller::connect_as(leader, cluster.access()).await.map_err(LoadError::from)?);
    figures.push(figure("list in pages of 500, s", 2, client.list(ListMode::Paged, settings.pods).await?));
    figures.push(figure("streamed list, s", 2, client.list(ListMode::Streamed, settings.pods).await?));
    let mut latency = Latency::default();
    for _ in 0..COUNTS {
        let started = Instant::now();
        expect_count("counted pods", client.count(Resource::Pods).await?, settings.pods)?;
        latency.record(started.elapsed());
    }
    figures.push(figure("count of all pods p50, ms", 2, millis(&latency, 0.5)));
    Ok(())
}

pub(super) async fn restarts(
    cluster: &mut Cluster,
    settings: &Settings,
    pods: &Writer,
    figures: &mut Vec<Figure>,
) -> Result<(), ScenarioError> {
    for (name, is_cold) in [("warm start after a crash, s", false), ("cold start after a crash, s", true)] {
        let member = (cluster.leader().await? + 1) % settings.members;
        update(&pods.reconnect(cluster).await?, updates_before_crash(settings)).await?;
        cluster.kill(member);
        if is_cold {
            host::evict(&cluster.configs()[member].data)?;
        }
        let started = Instant::now();
        cluster.start_member(member)?;
        cluster.wait_until_serving(member).await?;
        figures.push(figure(name, 2, started.elapsed().as_secs_f64()));
        let caller = Caller::connect_as(cluster.configs()[member].client, cluster.access()).await;
        let count = Client::new(caller.map_err(LoadError::from)?).count(Resource::Pods).await?;
        expect_count("pods after a restart", count, settings.pods)?;
    }
    Ok(())
}
