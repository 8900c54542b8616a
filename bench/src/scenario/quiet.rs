//! What a member costs when it has little or nothing to do.

use std::fs::File;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::runner::{ScenarioError, ScenarioRunner};
use crate::cluster::server::{Kind, Server};
use crate::host::device::{DeviceWrites, LoopDisk};
use crate::host::process::{Meter, disk_bytes};
use crate::load::{KeyOrder, Pace, Plan, Shape, Span, Workload, run};

pub(super) const LIGHT_RATE: u64 = 5;
pub(super) const LIGHT_VALUE_BYTES: usize = 1_000;
/// Far more than either server allocates. The image is sparse.
const DISK_MIB: u64 = 2 << 10;
const PRELOAD_CLIENTS: usize = 10;

impl ScenarioRunner<'_> {
    pub(super) async fn single_idle(&self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let server = self.server(kind).await?;
        sleep(Duration::from_millis(self.scale.settle_ms)).await;
        let meter = Meter::start([server.cpu_clock()?])?;
        let started = Instant::now();
        sleep(self.options.measured).await;
        Ok(vec![meter.read()?.server.div_duration_f64(started.elapsed()) * 100.0])
    }

    /// Without a loop device, the member runs in a plain directory, and the device's figures are not measured.
    pub(super) async fn light_load(&self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let temp_dir = tempfile::tempdir_in(&self.options.directory)?;
        let disk = LoopDisk::mount(temp_dir.path(), DISK_MIB);
        let root = disk.as_ref().map_or_else(|| temp_dir.path(), |disk| &disk.path);
        let data = root.join("data");
        let (server, _) = Server::start_on(kind, self.program(kind), &self.options.directory, &data).await?;
        let keys = self.scale.light_keys;
        let shape = Shape { key_order: KeyOrder::Sequential, ..self.shape(Workload::Put, keys, LIGHT_VALUE_BYTES) };
        run(&Plan { span: Span::Count(keys), ..self.plan(&server, PRELOAD_CLIENTS, shape) }, |_| ()).await?;
        sleep(Duration::from_millis(self.scale.settle_ms)).await;
        if disk.is_some() {
            // Otherwise the writeback of the preload would count toward the window.
            nix::unistd::syncfs(File::open(root)?)?;
        }

        let read_device = || disk.as_ref().map_or(Ok(None), |disk| DeviceWrites::of(&disk.path));
        let shape = Shape { key_order: KeyOrder::Random, ..shape };
        let span = Span::Window { warm_up: Duration::ZERO, measured: self.options.measured };
        let plan = Plan { span, pace: Pace::Scheduled { per_second: LIGHT_RATE }, ..self.plan(&server, 1, shape) };
        let meter = Meter::start([server.cpu_clock()?])?;
        let before = read_device()?;
        let seconds = run(&plan, |_| ()).await?.elapsed.as_secs_f64();
        let writes = before.zip(read_device()?);
        let bytes = writes.map_or(f64::NAN, |(before, after)| (after.bytes - before.bytes) as f64);
        let flushes = writes.map_or(f64::NAN, |(before, after)| (after.flushes - before.flushes) as f64);
        let cpu = meter.read()?.server.as_secs_f64() / seconds * 100.0;
        Ok(vec![bytes / 1024.0 / seconds, flushes / seconds, disk_bytes(&data)? as f64 / f64::from(1 << 20), cpu])
    }
}
