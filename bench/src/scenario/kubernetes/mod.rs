//! Imitates three apiservers of a large Kubernetes cluster.
//!
//! - `settings`: profiles and their overrides.
//! - `template`, `pod`, `objects`: keys and values.
//! - `api`, `writes`, `cache`: an apiserver's reads, guarded writes and watch caches.
//! - `arrivals`: open and closed request loops.
//! - `steady`, `operations`: the *kubernetes load* scenario.
//! - `stalls`: the *kubernetes delete* and *kubernetes expiry* scenarios.
//! - `host`: memory and disk readings.
//!
//! Each scenario runs once per server, on a new cluster. Both servers get the same flags, objects and schedule.

mod api;
mod arrivals;
mod cache;
mod host;
mod objects;
mod operations;
mod pod;
mod settings;
mod stalls;
mod steady;
mod template;
mod writes;

use std::path::Path;
use std::{fs, io};

use self::objects::{Objects, Resource};
pub use self::settings::{Overrides, Settings};
use super::{Context, Measured, Scenario};
use crate::cluster::{ClusterSpec, Kind};
use crate::options::Size;
use crate::report::results::Goal;

#[derive(Clone, Copy, Debug)]
enum Workload {
    Load,
    Delete,
    Expiry,
}

pub(super) fn scenarios<'a>(context: &'a Context<'a>, settings: &'a Settings) -> Vec<Scenario<'a>> {
    let scenario = |name: &'static str, workload, details: String| {
        let description = format!(
            "runs once per server, on a {}-member cluster with client and peer TLS and `{}`. Values are {}. Writes are \
             transactions guarded by mod revision. Latency counts from a request's scheduled time, so it includes \
             about 1 ms of timer granularity. {details}",
            settings.members,
            settings.server_flags().join(" "),
            if settings.has_random_values { "random bytes" } else { "synthetic Kubernetes objects" },
        );
        let measure = move |kind| async move {
            let log = |line: &str| (context.log)(&format!("{name}, {kind}: {line}"));
            let low_disk = host::wait_for_low_disk(&context.options.directory, settings.free_bytes_min);
            tokio::select! {
                biased;
                error = low_disk => Err(error.into()),
                figures = run(context, settings, workload, kind, &log) => figures,
            }
        };
        Scenario { is_repeated: false, ..Scenario::new(name, description, measure) }
    };
    let store_ratio = if settings.has_random_values { 1.05 } else { 0.5 };
    let load = format!("{} {}", steady::describe(settings), operations::describe(settings));
    let mut scenarios = vec![
        scenario("kubernetes load", Workload::Load, load)
            .at_most_of_etcd("node lease write p99, ms", 0.3)
            .at_most_of_etcd("pod write p99, ms", 0.3)
            .at_most_of_etcd("commit-to-watcher p99, ms", 0.3)
            .at_most_of_etcd("store after the preload, MB", store_ratio)
            .at_most_of_etcd("store after the load, MB", store_ratio)
            .at_most_of_etcd("CPU per pod update with compaction, µs", 0.3)
            .goal("count of all pods p50, ms", Goal::AtMost(1.0))
            .at_most_of_etcd("warm start after a crash, s", 0.1)
            .at_most_of_etcd("cold start after a crash, s", 0.1),
        scenario("kubernetes delete", Workload::Delete, stalls::describe(settings, "are deleted by one DeleteRange")),
    ];
    // On a busy machine the smoke test's short leases could expire during the preload.
    if settings.size == Size::Full || !context.options.rows.is_empty() {
        let details = stalls::describe(settings, "expire together, on leases of 1000 events each");
        scenarios.push(scenario("kubernetes expiry", Workload::Expiry, details));
    }
    scenarios
}

async fn run(
    context: &Context<'_>,
    settings: &Settings,
    workload: Workload,
    kind: Kind,
    log: &dyn Fn(&str),
) -> Measured {
    let flags = settings.server_flags().into();
    let spec = ClusterSpec { members: settings.members, has_tls: true, flags, ..context.spec(kind) };
    let mut cluster = context.start(spec).await?;
    let figures = match workload {
        Workload::Load => steady::run(&mut cluster, settings, log).await,
        Workload::Delete => stalls::delete(&cluster, settings).await,
        Workload::Expiry => stalls::expiry(&cluster, settings).await,
    };
    // A member's exit explains a failure better than the broken connection does.
    cluster.check_alive()?;
    figures
}

/// Writes sample pods into `directory`, for inspection or for measuring a compressor.
pub fn dump_pods(settings: &Settings, directory: &Path) -> io::Result<()> {
    const PODS: u64 = 1000;
    let objects = Objects::new(PODS, settings.pod_bytes, settings.has_random_values);
    fs::create_dir_all(directory)?;
    (0..PODS)
        .try_for_each(|pod| fs::write(directory.join(format!("pod-{pod:03}")), objects.value(Resource::Pods, pod, 0)))
}
