//! The benchmark binary: parses arguments, prints progress, and stops its servers on a signal.
//!
//! It is single-threaded, so that the load generator takes as little CPU as possible from the servers on the same
//! cores.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "this binary prints the report and its progress")]

use std::error::Error;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use detcd_bench::cluster::server::{Kind, version};
use detcd_bench::host::machine::Machine;
use detcd_bench::host::pauses::Pauses;
use detcd_bench::report::markdown::{RunInfo, render};
use detcd_bench::scenario::Scenario;
use detcd_bench::scenario::kubernetes::{self, Overrides};
use detcd_bench::scenario::markdown::section;
use detcd_bench::scenario::requests::{Cell, Options, measure};
use detcd_bench::scenario::rows::{Row, Size};
use detcd_bench::scenario::runner::{Sample, run_scenarios};
use detcd_bench::stop::until_signalled;

/// glibc's allocator takes a quarter of the generator's CPU.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Benchmarks detcd against etcd and a baseline server that only persists puts.
///
/// A server is skipped if the path of its binary is not given.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    #[command(flatten)]
    programs: Programs,
    /// Number of times each measurement is repeated.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    seconds: u16,
    /// Number of keys in the key space.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    keys: u64,
    /// Maximum number of connections. Additional clients share them.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    connections_max: u16,
    /// Parent of the servers' data directories. It must be on a real disk for the results to be meaningful.
    #[arg(long, default_value = "target/bench")]
    directory: PathBuf,
    /// Run only the rows (name and client count, as in `put 100`) and scenarios (as in `fanout, one prefix`) that
    /// contain one of these substrings.
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// Number of puts used to build each preloaded dataset.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(100..=1_000_000_000))]
    dataset: u64,
    /// Requests per second in `wide watches at a fixed rate` [default: 2000] and `cluster fixed rate` [default: 10000]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: Option<u64>,
    /// Run one short round of a few rows, as a smoke test.
    #[arg(long)]
    smoke: bool,
    /// Also write the report to this file.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Write 1,000 generated pods into this directory, one per file, and exit.
    #[arg(long)]
    dump_pods: Option<PathBuf>,
    #[command(flatten, next_help_heading = "Kubernetes scenarios")]
    kubernetes: Overrides,
}

#[derive(Debug, clap::Args)]
struct Programs {
    /// Path of the detcd binary.
    #[arg(long)]
    detcd: Option<PathBuf>,
    /// Path of the etcd binary.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Path of the detcd-floor binary, the baseline server.
    #[arg(long)]
    floor: Option<PathBuf>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match until_signalled(compare(&Arguments::parse())).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("detcd-bench: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn compare(arguments: &Arguments) -> Result<(), Box<dyn Error>> {
    let options = arguments.options();
    let settings = arguments.kubernetes.settings(options.size);
    if let Some(directory) = &arguments.dump_pods {
        return Ok(kubernetes::dump_pods(&settings, directory)?);
    }
    if options.programs.is_empty() {
        return Err("at least one of --detcd, --etcd and --floor is required".into());
    }
    let run_info = run_info(&options)?;
    let headline = kubernetes::run(&options, &settings, &|line| eprintln!("{line}")).await?;
    let table = measure(&options, |row, kind, cell| eprintln!("{}", row_progress(row, kind, cell))).await?;
    let scenarios =
        run_scenarios(&options, |scenario, kind, sample| eprintln!("{}", scenario_progress(scenario, kind, sample)))
            .await?;
    let report = render(&run_info, headline, &table, section(&options, &scenarios));
    println!("{report}");
    if let Some(out) = &arguments.out {
        fs::write(out, report)?;
    }
    Ok(())
}

impl Arguments {
    fn options(&self) -> Options {
        let Programs { detcd, etcd, floor } = &self.programs;
        let paths = [(Kind::Detcd, detcd), (Kind::Etcd, etcd), (Kind::Floor, floor)];
        let programs = paths.into_iter().filter_map(|(kind, path)| Some((kind, path.clone()?))).collect();
        let full = Options {
            programs,
            directory: self.directory.clone(),
            size: Size::Full,
            rows: self.rows.clone(),
            rounds: usize::from(self.rounds),
            warm_up: Duration::from_secs(1),
            measured: Duration::from_secs(u64::from(self.seconds)),
            keys: self.keys,
            connections_max: usize::from(self.connections_max),
            dataset: self.dataset,
            rate: self.rate,
        };
        if !self.smoke {
            return full;
        }
        Options {
            size: Size::Smoke,
            rounds: 1,
            warm_up: Duration::from_millis(200),
            measured: Duration::from_secs(1),
            keys: 200,
            dataset: 2_000,
            ..full
        }
    }
}

fn run_info(options: &Options) -> io::Result<RunInfo> {
    let mut versions = Vec::new();
    for (kind, program) in &options.programs {
        versions.push((*kind, version_of(program)?));
    }
    let machine = Machine::detect();
    let pauses = Pauses::measure(machine.cores, &options.directory, options.warm_up * 3)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", options.directory.display())))?;
    Ok(RunInfo {
        machine,
        pauses,
        versions,
        rounds: options.rounds,
        measured: options.measured,
        keys: options.keys,
        connections_max: options.connections_max,
        dataset: options.dataset,
    })
}

fn version_of(program: &Path) -> io::Result<String> {
    version(program).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", program.display())))
}

fn row_progress(row: Row, kind: Kind, cell: &Cell) -> String {
    let Cell { per_second, p50_ms, p99_ms, p999_ms, cpu_us } = cell;
    let name = row.name();
    let clients = row.clients;
    format!(
        "{name:<20} {clients:>4} {kind:<5} {per_second:>8.0}/s  p50 {p50_ms:.2} p99 {p99_ms:.2} p99.9 {p999_ms:.2} ms  \
         {cpu_us:.1} µs CPU"
    )
}

fn scenario_progress(scenario: Scenario, kind: Kind, sample: &Sample) -> String {
    let name = scenario.name();
    let Some(figures) = sample else { return format!("{name:<28} {kind:<5} not served") };
    let formatted = scenario.metrics().iter().zip(figures).map(|(metric, figure)| {
        let decimals = metric.decimals;
        format!("{} {figure:.decimals$}", metric.name)
    });
    format!("{name:<28} {kind:<5} {}", formatted.collect::<Vec<_>>().join("; "))
}
