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
        let listen = |kind| signal(kind).map_err(|error| Exit::ERROR.because(error));
        Ok(Self(listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?))
    }

    pub(super) async fn wait(&mut self) {
        tokio::select! {
            _ = self.0.recv() => {}
            _ = self.1.recv() => {}
        }
    }

    /// Runs `work`, and fails with "context canceled" if a signal arrives first.
    pub(super) async fn cancels<T>(&mut self, work: impl Future<Output = Outcome<T>>) -> Outcome<T> {
        tokio::select! {
            done = work => done,
            () = self.wait() => Err(Exit::ERROR.because("context canceled")),
        }
    }
}

/// Runs a program to completion with stdin set to `/dev/null`. On failure, its exit code becomes the tool's.
pub(super) async fn run(words: &[OsString], variables: &[(&str, OsString)]) -> Outcome {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).envs(variables.iter().cloned()).stdin(Stdio::null());
    let ended = tokio::task::spawn_blocking(move || command.status()).await.expect("waiting does not panic");
    let status = ended.map_err(|error| Exit::ERROR.because(format!("exec: {:?}: {error}", words[0])))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Exit(code.try_into().unwrap_or(u8::MAX)).because(format!("exit status {code}"))),
        None => Err(Exit(u8::MAX).because(format!("signal: {}", status.signal().unwrap_or_default()))),
    }
}
