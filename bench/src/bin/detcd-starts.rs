//! Compares the startup time of three-member detcd and etcd clusters, alternating between the two.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "this binary prints the table and its progress")]

use std::error::Error;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use detcd_bench::cluster::server::{Kind, version};
use detcd_bench::host::machine::Machine;
use detcd_bench::scenario::starts::{round, table};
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
    let programs: Vec<_> = programs.into_iter().filter_map(|(kind, path)| Some((kind, path.as_ref()?))).collect();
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
    let mut times: Vec<_> = programs.iter().map(|(kind, _)| (*kind, Vec::new())).collect();
    for _ in 0..arguments.rounds {
        for ((kind, program), (_, times)) in programs.iter().zip(&mut times) {
            let durations = round(*kind, program, &arguments.directory).await?;
            eprintln!("{kind:<5} {}", durations.map(|time| format!("{:.2}", time.as_secs_f64())).join("  "));
            times.push(durations);
        }
    }
    for (kind, program) in &programs {
        println!("- {kind}: {}", version(program)?);
    }
    let Machine { cores, processor, .. } = Machine::detect();
    println!("- {cores} cores, {processor}; {} spinning threads", arguments.busy);
    println!("- median, minimum and maximum of {} starts\n\n{}", arguments.rounds, table(&times));
    Ok(())
}
