//! Scenarios on a preloaded store: memory and disk usage, restart time, and latency under background load.

use std::time::Duration;

use super::dataset::Contents;
use super::empty_store::millis;
use super::runner::{ScenarioError, ScenarioRunner};
use super::{Background, Scale};
use crate::cluster::server::{Kind, Server};
use crate::host::process::{Meter, anonymous_bytes};
use crate::load::background_load::{BackgroundLoad, BackgroundRunner};
use crate::load::requests::Rpc;
use crate::load::{Access, Latency, LoadError, Pace, Plan, Span, WindowEdge, run_as, tenants, users};

/// Size of a large range's result.
const LARGE_RANGE_BYTES: u64 = 10_000_000;
const MEGA: f64 = 1e6;
/// If a background load has not completed after this many windows, the measurement stops there.
const WINDOWS_MAX: u32 = 12;

impl ScenarioRunner<'_> {
    /// Measures memory and disk usage of a preloaded store, and its restart time.
    pub(super) async fn footprint(&mut self, kind: Kind, contents: Contents) -> Result<Vec<f64>, ScenarioError> {
        let program = self.program(kind).clone();
        let parent = self.options.directory.clone();
        let dataset = self.dataset(kind, contents).await?;
        let (disk, store) = (dataset.disk_bytes()?, dataset.store_bytes()?);
        let after_puts = dataset.anonymous_bytes;
        let data = dataset.path();
        let (server, start_time) = Server::start_on(kind, &program, &parent, &data).await?;
        let restarted = anonymous_bytes(server.process_id())?;
        server.stop().await?;
        let mega = |bytes: u64| bytes as f64 / MEGA;
        Ok(vec![mega(after_puts), mega(restarted), mega(disk), mega(store), start_time.as_secs_f64()])
    }

    /// Measures latency at half of etcd's capacity, first without and then with a background load. Every scheduled
    /// request counts, however late it completes.
    pub(super) async fn under_load(&mut self, kind: Kind, background: Background) -> Result<Vec<f64>, ScenarioError> {
        let rate = self.mixed_rate().await?;
        let (program, parent) = (self.program(kind).clone(), self.options.directory.clone());
        let contents = background.contents();
        let dataset = self.dataset(kind, contents).await?;
        let (revision, copy) = (dataset.revision, dataset.copy(&parent)?);
        let load = self.background_load(background, revision);
        let (server, _) = Server::start_on(kind, &program, &parent, &copy.path().join("data")).await?;
        let mut access = Access::default();
        if background == Background::WrongPasswords {
            access = users::enable_auth(server.address(), &access).await?;
        }

        let mut shape = self.shape_on(contents);
        if background == Background::NoisyTenant {
            shape.keys = tenants::quiet_keys(shape.keys);
            tenants::set_quotas(server.address(), shape.keys).await?;
        }
        let pace = Pace::Scheduled { per_second: rate };
        let window = Duration::from_millis(self.scale.window_ms);
        let requests = |time: Duration| Span::Count((time.as_secs_f64() * rate as f64).ceil() as u64);
        let plan = Plan { pace, ..self.plan(&server, self.scale.clients, shape) };
        run_as(&Plan { span: requests(self.options.warm_up), ..plan }, &access, |_| ()).await?;
        let quiet = run_as(&Plan { span: requests(window), ..plan }, &access, |_| ()).await?;

        let runner = BackgroundRunner::start(server.address(), load).await?;
        let mut meter = Meter::start([server.cpu_clock()?])?;
        let span = match background {
            // A server starved by password checks could take hours to complete a fixed request count.
            Background::WrongPasswords => Span::Window { warm_up: Duration::ZERO, measured: window },
            _ => requests(window),
        };
        let tolerant = Plan { span, refusals_allowed: u64::MAX, ..plan };
        let (mut put, mut range, mut refused, mut is_stuck) = (Latency::default(), Latency::default(), 0, false);
        for index in 0..WINDOWS_MAX {
            let run = run_as(&tolerant, &access, |edge| match (edge, index) {
                (WindowEdge::Opened, 0) => {
                    meter.restart();
                    runner.begin();
                }
                (WindowEdge::Opened | WindowEdge::Closed, _) => {}
            });
            let report = match run.await {
                Ok(report) => report,
                Err(LoadError::Stalled | LoadError::NoResponses) if background == Background::WrongPasswords => {
                    is_stuck = true;
                    break;
                }
                // Prefer the background load's error: an unimplemented method explains the failed run.
                Err(error) => return Err(runner.stop().err().unwrap_or(error).into()),
            };
            put.merge(report.for_rpc(Rpc::Put));
            range.merge(report.for_rpc(Rpc::Range));
            refused += report.refused;
            if !load.is_finite() || runner.is_finished() {
                break;
            }
        }
        let cost = meter.read()?;
        let durations = runner.stop()?;

        if quiet.for_rpc(Rpc::Put).requests() == 0 || quiet.for_rpc(Rpc::Range).requests() == 0 {
            return Err(LoadError::NoResponses.into());
        }
        let [put_quiet, range_quiet] = [Rpc::Put, Rpc::Range].map(|rpc| millis(quiet.for_rpc(rpc), 0.99));
        let [put, range] = [put, range].map(|latency| if is_stuck { f64::INFINITY } else { millis(&latency, 0.99) });
        let (put_ratio, range_ratio) = (put / put_quiet, range / range_quiet);
        let (refused, first) = (refused as f64, durations.first().map_or(f64::NAN, Duration::as_secs_f64));
        Ok(vec![put_quiet, put, put_ratio, range_quiet, range, range_ratio, refused, first, cost.generator])
    }

    fn background_load(&self, background: Background, revision: i64) -> BackgroundLoad {
        let contents = background.contents();
        let keys = contents.keys(self.options.dataset);
        match background {
            // Leaves one revision per key.
            Background::Compaction | Background::HotCompaction => BackgroundLoad::Compaction { revision },
            Background::Defragmentation => BackgroundLoad::Defragmentation,
            Background::Snapshot => BackgroundLoad::Snapshot,
            Background::StuckWatchers => BackgroundLoad::StuckWatchers { watchers: self.scale.stuck_watchers },
            Background::LateWatcher => {
                let from = revision - i64::try_from(keys).unwrap_or(revision);
                BackgroundLoad::LateWatcher { from: from.max(1), upto: revision }
            }
            Background::WrongPasswords => {
                BackgroundLoad::WrongPasswords { per_second: wrong_password_rate(&self.scale) }
            }
            Background::NoisyTenant => BackgroundLoad::NoisyTenant { clients: self.scale.clients },
            Background::WholeRange | Background::SortedRange => BackgroundLoad::WholeRange {
                bytes_min: keys * contents.value_bytes() as u64,
                is_sorted_in_txn: background == Background::SortedRange,
            },
            Background::LargeRange => {
                let key_count = LARGE_RANGE_BYTES / contents.value_bytes() as u64;
                BackgroundLoad::LargeRange { keys: i64::try_from(key_count.min(keys)).unwrap_or(i64::MAX) }
            }
        }
    }
}

/// Wrong passwords per second: ten per client.
pub(super) fn wrong_password_rate(scale: &Scale) -> u32 {
    10 * u32::try_from(scale.clients).expect("the client count fits in u32")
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
