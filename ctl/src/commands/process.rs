//! Signal handling for graceful exits, and running child processes.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::failure::{Exit, Outcome};

/// Listens for SIGINT and SIGTERM. Once one has been created, these signals no longer terminate the process.
pub(super) struct Interrupt(Signal, Signal);

impl Interrupt {
    pub(super) fn listen() -> Outcome<Self> {
        let listen = |kind| signal(kind).map_err(|error| Exit::ERROR.with_message(error));
        Ok(Self(listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?))
    }

    pub(super) async fn wait(&mut self) {
        tokio::select! {
            _ = self.0.recv() => {}
            _ = self.1.recv() => {}
        }
    }

    /// Runs `work`, and fails with "context canceled" if a signal arrives first.
    pub(super) async fn run_cancellable<T>(&mut self, work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
        tokio::select! {
            result = work => result,
            () = self.wait() => Err(Exit::ERROR.with_message("context canceled")),
        }
    }
}

/// Runs a program to completion with stdin set to `/dev/null`. On failure, its exit code becomes the tool's.
pub(super) async fn run(args: &[OsString], env_vars: &[(&str, OsString)]) -> Outcome {
    let mut command = Command::new(&args[0]);
    command.args(&args[1..]).envs(env_vars.iter().cloned()).stdin(Stdio::null());
    let result = tokio::task::spawn_blocking(move || command.status()).await.expect("child wait task panicked");
    let status = result.map_err(|error| Exit::ERROR.with_message(format!("exec: {:?}: {error}", args[0])))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Exit(code.try_into().unwrap_or(u8::MAX)).with_message(format!("exit status {code}"))),
        None => Err(Exit(u8::MAX).with_message(format!("signal: {}", status.signal().unwrap_or_default()))),
    }
}
