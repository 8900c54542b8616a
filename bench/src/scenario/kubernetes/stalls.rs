//! Measures how long node lease writes stall while many events are deleted or expire.
//!
//! The events have no watcher, as in Kubernetes, which keeps no watch cache for them by default.

use std::sync::Arc;
use std::time::Duration;

use detcd_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse,
};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::api::{Client, REQUEST_TIMEOUT, expect_count, timed_out};
use super::arrivals::{closed_loop, open_loop};
use super::objects::{Objects, Resource};
use super::settings::Settings;
use super::writes::{Writer, grant_leases};
use crate::cluster::Cluster;
use crate::load::LoadError;
use crate::options::Size;
use crate::report::results::{Figure, figure};
use crate::scenario::Measured;
use crate::scenario::context::sync_disks;
use crate::scenario::measure::millis;

const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RENEWAL_CLIENTS: usize = 200;

/// How long writes are measured before the removal, and after it in case the server defers work.
fn margin(settings: &Settings) -> Duration {
    Duration::from_millis(if settings.size == Size::Full { 5000 } else { 300 })
}

pub(super) fn describe(settings: &Settings, removal: &str) -> String {
    format!(
        "{} unwatched events {removal}, beside {} node lease updates per second. The measurement continues for {} s \
         after the last event is gone. The baseline covers as many seconds before the removal.",
        settings.stall_keys,
        settings.schedule.lease_rate,
        margin(settings).as_secs_f64(),
    )
}

pub(super) async fn delete(cluster: &Cluster, settings: &Settings) -> Measured {
    let client = Client::connect(cluster, 0).await?;
    let objects = objects(settings);
    let nodes = preload(cluster, settings, &objects, Vec::new()).await?;
    sync_disks(settings.size);
    let (key, range_end) = Resource::Events.range();
    let request = DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() };
    let removal = async { client.call::<DeleteRangeResponse>(DELETE_RANGE, &request).await.map(drop) };
    Ok(measure(settings, &nodes, removal).await?)
}

pub(super) async fn expiry(cluster: &Cluster, settings: &Settings) -> Measured {
    let client = Client::connect(cluster, 0).await?;
    let objects = objects(settings);
    let ttl = Duration::from_secs(if settings.size == Size::Full { 30 } else { 4 });
    let leases = grant_leases(&client, settings.stall_keys, ttl).await?;
    // Renewals make the leases expire together, however long the preload takes.
    let keep_alive = async {
        loop {
            sleep(ttl / 4).await;
            if let Err(error) = renew(&client, &leases).await {
                return error;
            }
        }
    };
    let nodes = tokio::select! {
        nodes = preload(cluster, settings, &objects, leases.clone()) => nodes?,
        error = keep_alive => return Err(error.into()),
    };
    let first_expiry = Instant::now() + ttl;
    renew(&client, &leases).await?;
    sleep_until(first_expiry - margin(settings)).await;
    // Polls the leases, because counting the events would itself delay writes.
    let removal = async {
        while !client.call::<LeaseLeasesResponse>(LEASES, &LeaseLeasesRequest {}).await?.leases.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    Ok(measure(settings, &nodes, removal).await?)
}

fn objects(settings: &Settings) -> Arc<Objects> {
    Arc::new(Objects::new(settings.pods, settings.pod_bytes, settings.has_random_values))
}

/// Creates the events and the node leases, and returns the writer of the latter.
async fn preload(
    cluster: &Cluster,
    settings: &Settings,
    objects: &Arc<Objects>,
    leases: Vec<i64>,
) -> Result<Arc<Writer>, LoadError> {
    Writer::connect(cluster, objects, Resource::Events, settings.stall_keys, leases).await?.preload().await?;
    let nodes = Writer::connect(cluster, objects, Resource::NodeLeases, settings.nodes, Vec::new()).await?;
    nodes.preload().await?;
    for client in &nodes.clients {
        expect_count("preloaded events", client.count(Resource::Events).await?, settings.stall_keys)?;
    }
    Ok(nodes)
}

async fn renew(client: &Client, leases: &[i64]) -> Result<(), LoadError> {
    let responses = closed_loop(0..leases.len() as u64, RENEWAL_CLIENTS, |index| {
        let client = client.clone();
        let request = LeaseKeepAliveRequest { id: leases[index as usize] };
        async move { client.call::<LeaseKeepAliveResponse>(KEEP_ALIVE, &request).await }
    });
    let renewed = responses.await?.iter().filter(|response| 0 < response.ttl).count();
    expect_count("renewed leases", renewed as u64, leases.len() as u64)
}

async fn measure(
    settings: &Settings,
    nodes: &Arc<Writer>,
    removal: impl Future<Output = Result<(), LoadError>>,
) -> Result<Vec<Figure>, LoadError> {
    let rate = settings.schedule.lease_rate;
    let margin = margin(settings);
    let done = Notify::new();
    let write = |number| Arc::clone(nodes).write(number);
    let baseline = open_loop(rate, Duration::MAX, sleep(margin), write).await?;
    let timed_removal = async {
        let started = Instant::now();
        timeout(REQUEST_TIMEOUT, removal).await.map_err(|_| timed_out("removing the events"))??;
        let elapsed = started.elapsed();
        sleep(margin).await;
        done.notify_one();
        Ok(elapsed)
    };
    let (during, elapsed) = tokio::try_join!(open_loop(rate, Duration::MAX, done.notified(), write), timed_removal)?;
    expect_count("remaining events", nodes.clients[0].count(Resource::Events).await?, 0)?;
    Ok(vec![
        figure("longest node lease write, ms", 1, millis(&during.total, 1.0)),
        figure("longest node lease write in the baseline, ms", 1, millis(&baseline.total, 1.0)),
        figure("node lease write p99, ms", 1, millis(&during.total, 0.99)),
        figure("node lease writes per second", 0, during.per_second),
        figure("removal of all events, s", 2, elapsed.as_secs_f64()),
    ])
}
