//! The *kubernetes load* scenario: a preload, then writes at fixed rates through compactions, relists and a backup.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::api::{APISERVERS, Client, ListMode, expect_count};
use super::arrivals::{Arrivals, IN_FLIGHT_MAX, open_loop};
use super::cache::{Cache, WatchTasks};
use super::host::{self, MEGA};
use super::objects::{Objects, Resource};
use super::operations;
use super::settings::{Schedule, Settings};
use super::writes::{Writer, grant_leases};
use crate::cluster::Cluster;
use crate::load::background::BackgroundWork;
use crate::load::background_load::download_snapshot;
use crate::load::client::Caller;
use crate::load::{Latency, LoadError};
use crate::report::results::{figure, summary};
use crate::scenario::context::sync_disks;
use crate::scenario::measure::{generator, millis};
use crate::scenario::{Measured, ScenarioError};

/// Longer than any run. Expiry has its own scenario.
const EVENT_TTL: Duration = Duration::from_secs(7 * 86_400);
/// Both servers commit their store lazily, so its size lags behind the last response.
const COMMIT_DELAY: Duration = Duration::from_millis(500);

pub(super) fn describe(settings: &Settings) -> String {
    let Settings { nodes, pods, pod_bytes, schedule, .. } = settings;
    let Schedule { lease_rate, pod_rate, event_rate, get_rate, duration, compactions, .. } = schedule;
    let relists = " Three relists of all pods, two paged and one streamed, start with the first compaction.";
    format!(
        "{nodes} nodes and {pods} pods, with a mean pod size of {pod_bytes} bytes. For {} s, three apiservers send \
         {lease_rate} node lease updates, {pod_rate} pod updates, {event_rate} events and {get_rate} consistent GETs \
         per second, with at most {IN_FLIGHT_MAX} of each in flight. Each apiserver watches every resource with \
         `prev_kv` and counts it once per interval. Each of {compactions} compactions keeps one interval of \
         history.{}{} \
         A client cannot observe the commit, so commit-to-watcher latency counts from sending the write. Memory and \
         store size are the largest member's. CPU is the sum of all members. Bytes written are the whole block \
         device's.",
        duration.as_secs(),
        if schedule.has_relists { relists } else { "" },
        if schedule.has_backup { " A backup starts with the second compaction." } else { "" },
    )
}

pub(super) async fn run(cluster: &mut Cluster, settings: &Settings, log: &dyn Fn(&str)) -> Measured {
    let objects = Arc::new(Objects::new(settings.pods, settings.pod_bytes, settings.has_random_values));
    let nodes = Writer::connect(cluster, &objects, Resource::NodeLeases, settings.nodes, Vec::new()).await?;
    let pods = Writer::connect(cluster, &objects, Resource::Pods, settings.pods, Vec::new()).await?;
    let event_count = settings.schedule.event_rate * (settings.schedule.duration.as_secs() + 1);
    let leases = grant_leases(&nodes.clients[0], event_count, EVENT_TTL).await?;
    let events = Writer::connect(cluster, &objects, Resource::Events, 0, leases).await?;
    nodes.preload().await?;
    let preloaded = preload(cluster, settings, &pods).await?;
    log(&summary(&preloaded));

    let writers = [nodes, Arc::clone(&pods), events];
    let mut caches = Vec::new();
    let mut tasks = WatchTasks::new();
    for writer in &writers {
        caches.push(Cache::start_all(writer, &mut tasks).await?);
    }
    let load = Load { cluster, settings, writers, caches, log };
    let measure = async {
        let mut figures = load.measure().await?;
        log(&summary(&figures));
        figures.extend(preloaded);
        operations::update_cpu(cluster, settings, &pods, &load.caches[Resource::Pods as usize], &mut figures).await?;
        Ok::<_, ScenarioError>(figures)
    };
    let mut figures = tokio::select! {
        figures = measure => figures?,
        Some(joined) = tasks.join_next() => {
            return Err(joined.map_err(LoadError::from)?.err().unwrap_or(LoadError::NoResponses).into());
        }
    };
    tasks.shutdown().await;
    operations::reads(cluster, settings, &mut figures).await?;
    operations::restarts(cluster, settings, &pods, &mut figures).await?;
    Ok(figures)
}

async fn preload(cluster: &Cluster, settings: &Settings, pods: &Arc<Writer>) -> Measured {
    let started = Instant::now();
    let written = host::written_megabytes(cluster)?;
    let mut figures = Vec::new();
    let (bytes, memory) = host::with_peak_memory(cluster, pods.preload()).await;
    figures.push(figure("preload, MB of pods", 0, bytes? as f64 / MEGA));
    figures.push(figure("preload, s", 1, started.elapsed().as_secs_f64()));
    for client in &pods.clients {
        expect_count("preloaded pods", client.count(Resource::Pods).await?, settings.pods)?;
    }
    tokio::time::sleep(COMMIT_DELAY).await;
    sync_disks(settings.size);
    figures.push(figure("preload, peak anonymous memory, MB", 0, memory));
    figures.push(figure("preload, MB written", 0, host::written_megabytes(cluster)? - written));
    figures.push(figure("store after the preload, MB", 0, host::store_megabytes(cluster)?));
    Ok(figures)
}

struct Load<'a> {
    cluster: &'a Cluster,
    settings: &'a Settings,
    /// By resource.
    writers: [Arc<Writer>; 3],
    /// By resource, then by apiserver.
    caches: Vec<Vec<Arc<Cache>>>,
    log: &'a dyn Fn(&str),
}

impl Load<'_> {
    async fn measure(&self) -> Measured {
        let cluster = self.cluster;
        let client = &self.writers[0].clients[0];
        let first_revision = client.revision().await?;
        let written = host::written_megabytes(cluster)?;
        let meter = cluster.meter()?;
        let started = Instant::now();
        let retries = self.retries();
        let traffic = async { Ok((self.traffic(started).await?, meter.read()?)) };
        let all = async {
            let (compactions, counts) = (self.compactions(started), self.counts(started));
            tokio::try_join!(traffic, self.sizes(started), compactions, counts, self.bulk_reads(started))
        };
        let (outcome, memory) = host::with_peak_memory(cluster, all).await;
        let (([leases, pods, events, gets], cost), sizes, compactions, (), [paged, streamed, backup]) = outcome?;

        let last_revision = client.revision().await?;
        let mut watched = Latency::default();
        for cache in self.caches.iter().flatten() {
            cache.wait_for(last_revision).await?;
            cache.merge_latency_into(&mut watched);
        }
        expect_count("watch events", watched.requests(), (last_revision - first_revision) as u64 * APISERVERS as u64)?;
        sync_disks(self.settings.size);

        let mut figures = vec![
            figure("node lease write p99, ms", 1, millis(&leases.total, 0.99)),
            figure("pod write p99, ms", 1, millis(&pods.total, 0.99)),
            figure("commit-to-watcher p99, ms", 1, millis(&watched, 0.99)),
            figure("pod write p50, ms", 1, millis(&pods.total, 0.5)),
            figure("consistent GET p50, ms", 1, millis(&gets.total, 0.5)),
            figure("consistent GET p99, ms", 1, millis(&gets.total, 0.99)),
            figure("node lease writes per second", 0, leases.per_second),
            figure("pod writes per second", 0, pods.per_second),
            figure("event writes per second", 0, events.per_second),
            figure("consistent GETs per second", 0, gets.per_second),
            figure("compactions during the load", 0, f64::from(compactions)),
            figure("retries after an error status", 0, (self.retries() - retries) as f64),
            figure("slower paged relist, s", 2, paged),
            figure("streamed relist, s", 2, streamed),
            figure("backup, s", 2, backup),
            figure("peak anonymous memory, MB", 0, memory),
            figure("store after the load, MB", 0, host::store_megabytes(cluster)?),
            figure("MB written", 0, host::written_megabytes(cluster)? - written),
            figure("servers, cores busy", 2, cost.server_cores()),
            generator(cost),
        ];
        for (index, (store_mb, memory_mb)) in sizes.into_iter().enumerate() {
            let p99 =
                |arrivals: &Arrivals| arrivals.intervals.get(index).map_or(f64::NAN, |latency| millis(latency, 0.99));
            figures.extend([
                figure(format!("interval {index}: store, MB"), 0, store_mb),
                figure(format!("interval {index}: peak anonymous memory, MB"), 0, memory_mb),
                figure(format!("interval {index}: node lease write p99, ms"), 1, p99(&leases)),
                figure(format!("interval {index}: pod write p99, ms"), 1, p99(&pods)),
            ]);
        }
        Ok(figures)
    }

    fn retries(&self) -> u64 {
        self.writers.iter().flat_map(|writer| &writer.clients).map(Client::retries).sum()
    }

    /// Returns the results of node lease writes, pod writes, event writes and consistent GETs.
    async fn traffic(&self, started: Instant) -> Result<[Arrivals; 4], LoadError> {
        let schedule = self.settings.schedule;
        let interval = schedule.interval();
        let end = started + schedule.duration;
        let writes = |resource: Resource, rate| {
            let writer = &self.writers[resource as usize];
            open_loop(rate, interval, sleep_until(end), move |number| Arc::clone(writer).write(number))
        };
        let gets = open_loop(schedule.get_rate, interval, sleep_until(end), |number| {
            let pods = Resource::Pods as usize;
            let apiserver = number as usize % APISERVERS;
            Arc::clone(&self.caches[pods][apiserver]).consistent_get(self.writers[pods].clients[apiserver].clone())
        });
        let arrivals = tokio::try_join!(
            writes(Resource::NodeLeases, schedule.lease_rate),
            writes(Resource::Pods, schedule.pod_rate),
            writes(Resource::Events, schedule.event_rate),
            gets,
        )?;
        Ok(arrivals.into())
    }

    /// Between intervals, compacts to the start of the interval that just ended, as Kubernetes does. Returns how many
    /// compactions were acknowledged before the load ended: an overloaded server falls behind this schedule.
    async fn compactions(&self, started: Instant) -> Result<u32, ScenarioError> {
        let schedule = self.settings.schedule;
        let nodes = &self.writers[0];
        let mut during_load = 0;
        for index in 1..=schedule.compactions {
            // Like the write of Kubernetes' `compact_rev_key`, this gives each compaction a new revision.
            let revision = Arc::clone(nodes).write(self.settings.nodes - 1).await?;
            sleep_until(started + schedule.interval() * index).await;
            // Intervals are shorter than Kubernetes' five minutes, which must not get a lagging watch cancelled.
            for cache in self.caches.iter().flatten() {
                cache.wait_for(revision).await?;
            }
            nodes.clients[0].compact(revision, false).await?;
            during_load += u32::from(started.elapsed() < schedule.duration);
        }
        Ok(during_load)
    }

    /// Returns each interval's final store size and peak memory, in MB.
    async fn sizes(&self, started: Instant) -> Result<Vec<(f64, f64)>, ScenarioError> {
        let schedule = self.settings.schedule;
        let mut sizes = Vec::new();
        for index in 0..=schedule.compactions {
            let end = sleep_until(started + schedule.interval() * (index + 1));
            let ((), memory) = host::with_peak_memory(self.cluster, end).await;
            let store = host::store_megabytes(self.cluster)?;
            (self.log)(&format!("interval {index}: store {store:.0} MB, anonymous memory {memory:.0} MB"));
            sizes.push((store, memory));
        }
        Ok(sizes)
    }

    async fn counts(&self, started: Instant) -> Result<(), ScenarioError> {
        let schedule = self.settings.schedule;
        let apiservers = APISERVERS as u32;
        for tick in 0..(schedule.compactions + 1) * apiservers {
            sleep_until(started + schedule.interval() * tick / apiservers).await;
            for writer in &self.writers {
                let count = writer.clients[tick as usize % APISERVERS].count(writer.resource).await?;
                if writer.resource == Resource::Pods {
                    expect_count("counted pods", count, self.settings.pods)?;
                }
            }
        }
        Ok(())
    }

    /// Runs the relists and the backup on another thread, so that decoding them delays no write. Returns the seconds
    /// of the slower paged list, the streamed list and the backup; NaN if skipped.
    async fn bulk_reads(&self, started: Instant) -> Result<[f64; 3], ScenarioError> {
        let Settings { schedule, pods, .. } = *self.settings;
        let addresses = self.cluster.addresses();
        let access = self.cluster.access().clone();
        let (sender, receiver) = oneshot::channel();
        let thread = BackgroundWork::start(move |ready| async move {
            ready.notify();
            let relist = async |apiserver: usize, mode| {
                if !schedule.has_relists {
                    return Ok(f64::NAN);
                }
                sleep_until(started + schedule.interval()).await;
                Client::new(Caller::connect_as(addresses[apiserver], &access).await?).list(mode, pods).await
            };
            let backup = async {
                if !schedule.has_backup {
                    return Ok(f64::NAN);
                }
                let due = started + schedule.interval() * 2;
                sleep_until(due).await;
                download_snapshot(&mut Caller::connect_as(addresses[0], &access).await?).await?;
                Ok(due.elapsed().as_secs_f64())
            };
            let (first, second, streamed, backup) = tokio::try_join!(
                relist(0, ListMode::Paged),
                relist(1, ListMode::Paged),
                relist(2, ListMode::Streamed),
                backup
            )?;
            let _ = sender.send([first.max(second), streamed, backup]);
            Ok(())
        });
        let thread = thread.await?;
        let seconds = receiver.await;
        thread.stop()?;
        Ok(seconds.map_err(|_| LoadError::NoResponses)?)
    }
}
