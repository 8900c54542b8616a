//! Scenarios on a preloaded store: memory and disk usage, restart time, and latency under background load.

use std::time::Duration;

use super::dataset::Contents;
use super::play::millis;
use super::process::{Meter, anonymous_bytes};
use super::stage::{ScenarioError, ScenarioRunner};
use super::{Background, Scale};
use crate::load::disturb::{Disturbance, Disturber};
use crate::load::requests::Rpc;
use crate::load::{Access, Edge, Latency, LoadError, Pace, Plan, Span, run_as, tenants, users};
use crate::table::server::{Kind, Server};

/// Size of a large range's result.
const LARGE_RANGE_BYTES: u64 = 10_000_000;
const MEGA: f64 = 1e6;
/// If a background load has not completed after this many windows, the measurement stops there.
const WINDOWS_MAX: u32 = 12;

impl ScenarioRunner<'_> {
    /// Measures memory and disk usage of a preloaded store, and its restart time.
    pub(super) async fn filled(&mut self, kind: Kind, contents: Contents) -> Result<Vec<f64>, ScenarioError> {
        let (program, parent) = (self.program(kind).clone(), self.options.directory.clone());
        let dataset = self.dataset(kind, contents).await?;
        let (disk, store) = (dataset.disk_bytes()?, dataset.store_bytes()?);
        let (filled, data) = (dataset.anonymous_bytes, dataset.path());
        let (server, took) = Server::start_on(kind, &program, &parent, &data).await?;
        let restarted = anonymous_bytes(server.process())?;
        server.stop().await?;
        let mega = |bytes: u64| bytes as f64 / MEGA;
        Ok(vec![mega(filled), mega(restarted), mega(disk), mega(store), took.as_secs_f64()])
    }

    /// Measures latency at half of etcd's capacity, first without and then with a background load. Every scheduled
    /// request counts, however late it completes.
    pub(super) async fn disturbed(&mut self, kind: Kind, trouble: Background) -> Result<Vec<f64>, ScenarioError> {
        let rate = self.mixed_rate().await?;
        let (program, parent) = (self.program(kind).clone(), self.options.directory.clone());
        let contents = trouble.contents();
        let dataset = self.dataset(kind, contents).await?;
        let (revision, copy) = (dataset.revision, dataset.copy(&parent)?);
        let disturbance = self.disturbance(trouble, revision);
        let (server, _) = Server::start_on(kind, &program, &parent, &copy.path().join("data")).await?;
        let mut access = Access::default();
        if trouble == Background::WrongPasswords {
            access = users::guard(server.address(), &access).await?;
        }

        let mut shape = self.shape_on(contents);
        if trouble == Background::NoisyTenant {
            shape.keys = tenants::quiet_keys(shape.keys);
            tenants::set_quotas(server.address(), shape.keys).await?;
        }
        let pace = Pace::Scheduled { per_second: rate };
        let window = Duration::from_millis(self.scale.disturbed_ms);
        let requests = |time: Duration| Span::Count((time.as_secs_f64() * rate as f64).ceil() as u64);
        let plan = Plan { pace, ..self.plan(&server, self.scale.clients, shape) };
        run_as(&Plan { span: requests(self.options.warm_up), ..plan }, &access, |_| ()).await?;
        let quiet = run_as(&Plan { span: requests(window), ..plan }, &access, |_| ()).await?;

        let disturber = Disturber::start(server.address(), disturbance).await?;
        let mut meter = Meter::start([server.cpu_clock()?])?;
        let span = match trouble {
            // A server starved by password checks could take hours to complete a fixed request count.
            Background::WrongPasswords => Span::Window { warm_up: Duration::ZERO, measured: window },
            _ => requests(window),
        };
        let tolerant = Plan { span, refusals_allowed: u64::MAX, ..plan };
        let (mut put, mut range, mut refused, mut is_stuck) = (Latency::default(), Latency::default(), 0, false);
        for number in 0..WINDOWS_MAX {
            let run = run_as(&tolerant, &access, |edge| match (edge, number) {
                (Edge::Opened, 0) => {
                    meter.restart();
                    disturber.begin();
                }
                (Edge::Opened | Edge::Closed, _) => {}
            });
            let report = match run.await {
                Ok(report) => report,
                Err(LoadError::Stalled | LoadError::NothingDone) if trouble == Background::WrongPasswords => {
                    is_stuck = true;
                    break;
                }
                // Prefer the background load's error: an unimplemented method explains the failed run.
                Err(error) => return Err(disturber.stop().err().unwrap_or(error).into()),
            };
            put.merge(report.of(Rpc::Put));
            range.merge(report.of(Rpc::Range));
            refused += report.refused;
            if !disturbance.ends() || disturber.is_over() {
                break;
            }
        }
        let cost = meter.read()?;
        let took = disturber.stop()?;

        if quiet.of(Rpc::Put).requests() == 0 || quiet.of(Rpc::Range).requests() == 0 {
            return Err(LoadError::NothingDone.into());
        }
        let [put_quiet, range_quiet] = [Rpc::Put, Rpc::Range].map(|rpc| millis(quiet.of(rpc), 0.99));
        let [put, range] = [put, range].map(|latency| if is_stuck { f64::INFINITY } else { millis(&latency, 0.99) });
        let (put_times, range_times) = (put / put_quiet, range / range_quiet);
        let (refused, first) = (refused as f64, took.first().map_or(f64::NAN, Duration::as_secs_f64));
        Ok(vec![put_quiet, put, put_times, range_quiet, range, range_times, refused, first, cost.generator])
    }

    fn disturbance(&self, trouble: Background, revision: i64) -> Disturbance {
        let contents = trouble.contents();
        let keys = contents.keys(self.options.dataset);
        match trouble {
            // Leaves one revision per key.
            Background::Compaction | Background::HotCompaction => Disturbance::Compaction { revision },
            Background::Defragmentation => Disturbance::Defragmentation,
            Background::Snapshot => Disturbance::Snapshot,
            Background::StuckWatchers => Disturbance::StuckWatchers { watchers: self.scale.stuck },
            Background::LateWatcher => {
                let from = revision - i64::try_from(keys).unwrap_or(revision);
                Disturbance::LateWatcher { from: from.max(1), upto: revision }
            }
            Background::WrongPasswords => Disturbance::WrongPasswords { per_second: guesses(&self.scale) },
            Background::NoisyTenant => Disturbance::NoisyTenant { clients: self.scale.clients },
            Background::WholeRange | Background::SortedRange => Disturbance::WholeRange {
                bytes_least: keys * contents.value_bytes() as u64,
                is_sorted_in_txn: trouble == Background::SortedRange,
            },
            Background::LargeRange => {
                let large = LARGE_RANGE_BYTES / contents.value_bytes() as u64;
                Disturbance::LargeRange { keys: i64::try_from(large.min(keys)).unwrap_or(i64::MAX) }
            }
        }
    }
}

/// Wrong passwords per second: ten per client.
pub(super) fn guesses(scale: &Scale) -> u32 {
    10 * u32::try_from(scale.clients).expect("clients are few")
}

impl Background {
    /// The dataset that this scenario runs on.
    const fn contents(self) -> Contents {
        match self {
            Self::HotCompaction => Contents::Hot,
            Self::WholeRange | Self::SortedRange => Contents::Keys,
            _ => Contents::History,
        }
    }
}
