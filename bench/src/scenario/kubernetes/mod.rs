//! Imitates three apiservers of a large Kubernetes cluster.
//!
//! - `settings`: profiles and their overrides.
//! - `template`, `pod`, `objects`: keys and values.
//! - `api`, `writes`, `cache`: an apiserver's reads, guarded writes and watch caches.
//! - `arrivals`: open and closed request loops.
//! - `steady`, `operations`: the *kubernetes load* scenario.
//! - `stalls`: the *kubernetes delete* and *kubernetes expiry* scenarios.
//! - `host`, `report`: memory and disk readings, and the section of the report.
//!
//! Each scenario runs once per server, on a new cluster. Both servers get the same flags, objects and schedule.

mod api;
mod arrivals;
mod cache;
mod host;
mod objects;
mod operations;
mod pod;
mod report;
mod settings;
mod stalls;
mod steady;
mod template;
mod writes;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::{fs, io};

use self::objects::{Objects, Resource};
use self::report::Results;
pub use self::settings::{Overrides, Settings};
use crate::cluster::server::Kind;
use crate::scenario::consensus::Cluster;
use crate::scenario::requests::Options;
use crate::scenario::rows::Size;
use crate::scenario::runner::ScenarioError;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Scenario {
    Load,
    Delete,
    Expiry,
}

const SCENARIOS: [(Scenario, &str); 3] = [
    (Scenario::Load, "kubernetes load"),
    (Scenario::Delete, "kubernetes delete"),
    (Scenario::Expiry, "kubernetes expiry"),
];

/// Runs the selected scenarios and returns their section of the report, which is empty if none is selected.
pub async fn run(options: &Options, settings: &Settings, log: &dyn Fn(&str)) -> Result<Vec<String>, Box<dyn Error>> {
    let mut lines = Vec::new();
    for (scenario, name) in SCENARIOS {
        // On a busy machine the smoke test's short leases could expire during the preload.
        let is_skipped = scenario == Scenario::Expiry && options.size == Size::Smoke && options.rows.is_empty();
        if is_skipped || !options.is_selected(name) {
            continue;
        }
        let mut by_server = BTreeMap::new();
        for (kind, program) in options.programs.iter().filter(|(kind, _)| *kind != Kind::Floor) {
            let log = |line: &str| log(&format!("{name}, {kind}: {line}"));
            let results = tokio::select! {
                biased;
                error = host::wait_for_low_disk(&options.directory, settings.free_bytes_min) => Err(error.into()),
                results = run_on(scenario, *kind, program, &options.directory, settings, &log) => results,
            };
            let results = results.map_err(|error| format!("{name}, {kind}: {error}"))?;
            log(&results.summary());
            by_server.insert(*kind, results);
        }
        let description = match scenario {
            Scenario::Load => format!("{}\n\n{}", steady::describe(settings), operations::describe(settings)),
            Scenario::Delete => stalls::describe(settings, "are deleted by one DeleteRange"),
            Scenario::Expiry => stalls::describe(settings, "expire together, on leases of 1000 events each"),
        };
        lines.extend(report::subsection(name, description, &by_server));
    }
    Ok(report::section(settings, lines))
}

async fn run_on(
    scenario: Scenario,
    kind: Kind,
    program: &Path,
    parent: &Path,
    settings: &Settings,
    log: &dyn Fn(&str),
) -> Result<Results, ScenarioError> {
    host::flush(settings.size);
    let mut cluster = Cluster::start_tls(kind, program, parent, settings.members, &settings.server_flags()).await?;
    let results = match scenario {
        Scenario::Load => steady::run(&mut cluster, settings, log).await,
        Scenario::Delete => stalls::delete(&cluster, settings).await,
        Scenario::Expiry => stalls::expiry(&cluster, settings).await,
    };
    // A member's exit explains a failure better than the broken connection does.
    cluster.check_alive()?;
    results
}

/// Writes sample pods into `directory`, for inspection or for measuring a compressor.
pub fn dump_pods(settings: &Settings, directory: &Path) -> io::Result<()> {
    const PODS: u64 = 1000;
    let objects = Objects::new(PODS, settings.pod_bytes, settings.has_random_values);
    fs::create_dir_all(directory)?;
    (0..PODS)
        .try_for_each(|pod| fs::write(directory.join(format!("pod-{pod:03}")), objects.value(Resource::Pods, pod, 0)))
}
