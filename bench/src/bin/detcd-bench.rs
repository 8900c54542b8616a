//! The benchmark binary: parses arguments, prints progress, and stops its servers on a signal.
//!
//! It is single-threaded, so that the load generator takes as little CPU as possible from the servers on the same
//! cores.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "this binary prints the report and its progress")]

use std::error::Error;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use detcd_bench::cluster::Kind;
use detcd_bench::options::Options;
use detcd_bench::report::markdown;
use detcd_bench::scenario::kubernetes::{self, Overrides};
use detcd_bench::scenario::{self, Context, runner};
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
    options: Options,
    /// Also write the report to this file.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Write 1,000 generated pods into this directory, one per file, and exit.
    #[arg(long)]
    dump_pods: Option<PathBuf>,
    #[command(flatten, next_help_heading = "Kubernetes scenarios")]
    kubernetes: Overrides,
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
    let options = arguments.options.clone().with_smoke_applied();
    let settings = arguments.kubernetes.settings(options.size());
    if let Some(directory) = &arguments.dump_pods {
        return Ok(kubernetes::dump_pods(&settings, directory)?);
    }
    let kinds: Vec<Kind> = options.programs().into_iter().map(|(kind, _)| kind).collect();
    if kinds.is_empty() {
        return Err("at least one of --detcd, --etcd and --floor is required".into());
    }
    let introduction = markdown::introduction(&options)?;
    let log = |line: &str| eprintln!("{line}");
    let context = Context::new(&options, &log);
    let results = runner::run(scenario::selected(&context, &settings), &kinds, options.rounds, &log).await?;
    let report = format!("{introduction}\n{}", markdown::scenarios(&results));
    print!("{report}");
    if let Some(out) = &arguments.out {
        fs::write(out, report)?;
    }
    Ok(())
}
