//! Whether a few watchers of all keys keep up with heavy writers, as the watch caches of Kubernetes must.

use super::empty_store::millis;
use super::runner::{ScenarioError, ScenarioRunner};
use crate::cluster::server::Kind;
use crate::host::process::Meter;
use crate::load::watchers::{WatchTarget, WatcherPlan, WatcherPool};
use crate::load::{KeyOrder, Pace, Plan, Shape, Span, WindowEdge, Workload, run};

pub(super) const WIDE_WATCHERS: usize = 6;
pub(super) const WIDE_VALUE_BYTES: usize = 2_000;

impl ScenarioRunner<'_> {
    pub(super) async fn wide_watches(&self, kind: Kind, pace: Pace) -> Result<Vec<f64>, ScenarioError> {
        let server = self.server(kind).await?;
        let shape = self.shape(Workload::TimestampedPut, self.options.keys, WIDE_VALUE_BYTES);
        let plan = self.plan(&server, self.scale.wide_writers, shape);
        // Every measured put overwrites a key, so every event has a previous value.
        let in_order = Shape { key_order: KeyOrder::Sequential, ..shape };
        run(&Plan { shape: in_order, span: Span::Count(shape.keys), ..plan }, |_| ()).await?;
        let pool = WatcherPool::start(WatcherPlan {
            server: server.address(),
            connections: WIDE_WATCHERS,
            streams: WIDE_WATCHERS,
            watchers: WIDE_WATCHERS,
            target: WatchTarget::AllKeysWithPrevious,
        })
        .await?;
        let mut meter = Meter::start([server.cpu_clock()?])?;
        let mut cost = None;
        let report = run(&Plan { pace, refusals_allowed: u64::MAX, ..plan }, |edge| match edge {
            WindowEdge::Opened => {
                meter.restart();
                pool.set_recording(true);
            }
            WindowEdge::Closed => cost = Some(meter.read()),
        })
        .await?;
        let cost = cost.expect("the window has closed")?;
        let watched = pool.finish(report.completed - report.refused).await?;
        Ok(vec![
            report.per_second(),
            millis(&report.latency, 0.99),
            millis(&watched, 0.5),
            millis(&watched, 0.99),
            report.refused as f64,
            cost.server.div_duration_f64(report.elapsed),
            cost.generator,
        ])
    }
}
