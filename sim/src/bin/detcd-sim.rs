//! Entry point of the simulator's command line tool.

/// Simulation runs are allocation-heavy, and each has its own thread.
#[cfg(madsim)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[cfg(madsim)]
fn main() -> std::process::ExitCode {
    detcd_sim::cli::command::main()
}

#[cfg(not(madsim))]
fn main() -> std::process::ExitCode {
    std::process::ExitCode::FAILURE
}
