//! Compares the startup time of three-member detcd and etcd clusters, alternating between the two.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "this binary prints the table and its progress")]

use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use detcd_bench::cluster::{ClusterSpec, Kind, version};
use detcd_bench::host::machine::Machine;
use detcd_bench::report::markdown;
use detcd_bench::scenario::{runner, starts};
use detcd_bench::stop::until_signalled;

/// Compares the startup time of three-member detcd and etcd clusters.
///
/// A server is skipped if the path of its binary is not given.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// Path of the detcd binary.
    #[arg(long)]
    detcd: Option<PathBuf>,
    /// Path of the etcd binary.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Number of times each kind of start is repeated.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Number of threads that spin to load the CPUs during the measurement.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u16).range(..=256))]
    busy: u16,
    /// Parent of the members' data directories.
    #[arg(long, default_value = "target/bench")]
    directory: PathBuf,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match until_signalled(compare(&Arguments::parse())).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("detcd-starts: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn compare(arguments: &Arguments) -> Result<(), Box<dyn Error>> {
    let programs = [(Kind::Detcd, &arguments.detcd), (Kind::Etcd, &arguments.etcd)];
    let programs: BTreeMap<_, _> =
        programs.into_iter().filter_map(|(kind, path)| Some((kind, path.as_ref()?))).collect();
    if programs.is_empty() {
        return Err("at least one of --detcd and --etcd is required".into());
    }
    for _ in 0..arguments.busy {
        // Never joined: these threads run until the process exits.
        std::thread::spawn(|| {
            loop {
                std::hint::spin_loop();
            }
        });
    }
    let scenario = starts::scenario(|kind| ClusterSpec::new(kind, programs[&kind], &arguments.directory));
    let kinds: Vec<Kind> = programs.keys().copied().collect();
    let results = runner::run(vec![scenario], &kinds, arguments.rounds, &|line| eprintln!("{line}")).await?;
    for (kind, program) in &programs {
        println!("- {kind}: {}", version(program)?);
    }
    let Machine { cores, processor, .. } = Machine::detect();
    println!("- {cores} cores, {processor}; {} spinning threads", arguments.busy);
    println!("- median, minimum and maximum of {} starts\n\n{}", arguments.rounds, markdown::scenarios(&results));
    Ok(())
}
