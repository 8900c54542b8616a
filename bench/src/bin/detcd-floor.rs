//! The baseline ("floor") server binary: runs the gRPC listener and the writer thread, and exits when either stops.
#![expect(clippy::print_stderr, reason = "this binary prints only the error it exits with")]

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread;

use clap::Parser;
use detcd_bench::floor;
use tokio::sync::oneshot;

/// A baseline server that only persists puts, for comparison with detcd and etcd.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// An empty directory for the data file.
    #[arg(long)]
    data_dir: PathBuf,
    /// The address to serve gRPC on.
    #[arg(long)]
    listen: SocketAddr,
}

#[tokio::main]
async fn main() -> ExitCode {
    match serve(&Arguments::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("detcd-floor: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn serve(arguments: &Arguments) -> Result<(), Box<dyn Error>> {
    std::fs::create_dir_all(&arguments.data_dir)?;
    let (service, writer) = floor::open(&arguments.data_dir)?;
    let (result_sender, writer_result) = oneshot::channel();
    thread::Builder::new().name("floor-writer".to_owned()).spawn(move || result_sender.send(writer.run()).is_ok())?;
    tokio::select! {
        result = floor::serve(service, arguments.listen) => result?,
        result = writer_result => result??,
    }
    Ok(())
}
