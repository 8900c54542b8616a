//! What a member costs when it has little or nothing to do.

use std::fs::File;
use std::process::Command;
use std::time::Duration;

use detcd_launcher::LoopMount;
use tokio::time::sleep;

use super::measure::{idle_percent, run_metered};
use super::{Context, Measured, Scenario, ScenarioError};
use crate::cluster::Kind;
use crate::host::device::DeviceWrites;
use crate::host::process::disk_bytes;
use crate::load::{Pace, Plan, Shape, Span, Workload};
use crate::report::results::{Goal, figure};

const LIGHT_RATE: u64 = 5;
const LIGHT_VALUE_BYTES: usize = 1_000;
/// Far more than either server allocates. The image is sparse.
const DISK_MIB: u64 = 2 << 10;
/// With lazy initialization, the kernel would write inode tables during the measurement.
const MKFS_OPTIONS: [&str; 4] = ["-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=0"];

pub(super) fn scenarios<'a>(context: &'a Context<'a>) -> Vec<Scenario<'a>> {
    let keys = context.options.scaled(3_000, 30);
    let light_description = format!(
        "{LIGHT_RATE} puts per second overwrite {keys} keys with values of {LIGHT_VALUE_BYTES} bytes. The data \
         directory is alone on a loop device with ext4, whose counters include the file system's journal. Without \
         root, the device's figures are missing. The directory's size is its allocated space."
    );
    let single = move |kind| async move { Ok(vec![figure("% of a core", 2, idle(context, kind, 1).await?)]) };
    let three = move |kind| async move {
        let percent = idle(context, kind, 3).await?;
        Ok(vec![figure("% of a core, all members", 2, percent), figure("% of a core, per member", 2, percent / 3.0)])
    };
    vec![
        Scenario::new("single idle", "one member that receives no requests.", single),
        Scenario::new("cluster idle", "three members that receive no requests.", three)
            .at_most_of_etcd("% of a core, all members", 0.2),
        Scenario::new("light load", light_description, move |kind| light_load(context, kind, keys))
            .goal("written, KiB/s", Goal::AtMost(110.0))
            .goal("device flushes/s", Goal::AtMost(11.0))
            .goal("data directory, MiB", Goal::AtMost(64.0)),
    ]
}

async fn idle(context: &Context<'_>, kind: Kind, members: usize) -> Result<f64, ScenarioError> {
    let cluster = context.cluster(kind, members).await?;
    sleep(context.settle).await;
    idle_percent(&cluster, context.options.measured()).await
}

/// Without a loop device, the member runs in a plain directory, and the device's figures are not measured.
async fn light_load(context: &Context<'_>, kind: Kind, keys: u64) -> Measured {
    let temp_dir = tempfile::tempdir_in(&context.options.directory)?;
    let disk = LoopMount::new(temp_dir.path(), DISK_MIB, Command::new("mkfs.ext4").args(MKFS_OPTIONS));
    let data = disk.as_ref().map_or_else(|| temp_dir.path(), |disk| &disk.path).join("data");
    let (server, _) = context.start_on(kind, &data).await?;
    let shape = Shape { keys, value_bytes: LIGHT_VALUE_BYTES, ..context.shape(Workload::Put) };
    context.preload(&server, server.access(), shape).await?;
    sleep(context.settle).await;
    if disk.is_some() {
        // Otherwise the writeback of the preload would count toward the window.
        nix::unistd::syncfs(File::open(&data)?).map_err(std::io::Error::from)?;
    }

    let read_device = || disk.as_ref().map_or(Ok(None), |disk| DeviceWrites::of(&disk.path));
    let span = Span::Window { warm_up: Duration::ZERO, measured: context.options.measured() };
    let plan = Plan { span, pace: Pace::Scheduled { per_second: LIGHT_RATE }, ..context.plan(&server, 1, shape) };
    let before = read_device()?;
    let (report, cost) = run_metered(&server, &plan, server.access()).await?;
    let writes = before.zip(read_device()?);
    let bytes = writes.map_or(f64::NAN, |(before, after)| (after.bytes - before.bytes) as f64);
    let flushes = writes.map_or(f64::NAN, |(before, after)| (after.flushes - before.flushes) as f64);
    let seconds = report.elapsed.as_secs_f64();
    Ok(vec![
        figure("written, KiB/s", 0, bytes / 1024.0 / seconds),
        figure("device flushes/s", 1, flushes / seconds),
        figure("data directory, MiB", 0, disk_bytes(&data)? as f64 / f64::from(1 << 20)),
        figure("% of a core", 2, cost.server_cores() * 100.0),
    ])
}
