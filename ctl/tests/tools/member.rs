//! Test harness that runs a real detcd in a temporary directory, on Unix sockets there, and runs the tools against it.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use detcd_launcher::{Process, Signal, poll, redirect_output};
use tempfile::TempDir;

pub(crate) struct Member {
    process: Option<Process>,
    root: TempDir,
    /// Assignments of environment variables, for each start.
    pub(crate) variables: &'static str,
}

#[track_caller]
pub(crate) fn eventually(mut condition: impl FnMut() -> bool) {
    poll(Duration::from_millis(20), || condition().then_some(())).expect("timed out waiting for the condition");
}

impl Member {
    pub(crate) fn stopped() -> Self {
        Self { process: None, root: tempfile::tempdir().unwrap(), variables: "" }
    }

    /// Starts a member on the data directory `d`.
    pub(crate) fn new() -> Self {
        let mut member = Self::stopped();
        member.start("--data-dir d");
        member
    }

    /// Kills the running member, if any, and starts a new one with `flags`.
    pub(crate) fn start(&mut self, flags: &str) {
        let log = self.try_start(flags);
        assert!(log.contains("ready to serve"), "{log}");
    }

    /// Like [`Self::start`], but the member may fail. Returns its log.
    pub(crate) fn try_start(&mut self, flags: &str) -> String {
        self.kill();
        self.run("detcd --version || { echo 'build it first: cargo build -p detcd-server' >&2; false; }");
        let urls = "--listen-client-urls unix://c:1 --advertise-client-urls unix://c:1 --listen-peer-urls unix://p:1";
        let command = format!("env {} detcd {urls} --bcrypt-cost 4 {flags}", self.variables);
        self.process = Some(self.spawn(&command, "log"));
        eventually(|| ["ready to serve", "fatal", "--help"].iter().any(|marker| self.read("log").contains(marker)));
        self.read("log")
    }

    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    pub(crate) fn process(&self) -> &Process {
        self.process.as_ref().unwrap()
    }

    pub(crate) fn stop(&mut self) {
        self.process().signal(Signal::SIGTERM);
        self.process.take().unwrap().wait();
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn shell(&self, script: &str) -> Command {
        let bin_dir = Path::new(env!("CARGO_BIN_EXE_detcdctl")).parent().unwrap();
        let mut shell = Command::new("sh");
        shell.env_clear().env("PATH", format!("{}:{}", bin_dir.display(), std::env::var("PATH").unwrap()));
        shell.env("GOLDEN", concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden"));
        shell.env("ETCDCTL_ENDPOINTS", "unix://c:1").env("ETCDCTL_COMMAND_TIMEOUT", "60s");
        shell.current_dir(self.root.path()).args(["-ec", script]).stdin(Stdio::null());
        shell
    }

    /// Spawns one program, with its stdout and stderr redirected to the file `output`.
    pub(crate) fn spawn(&self, command: &str, output: &str) -> Process {
        let mut shell = self.shell(&format!("exec {command}"));
        redirect_output(&mut shell, &self.path(output)).unwrap();
        Process::run(shell)
    }

    /// Runs a script that must succeed, and returns its stdout.
    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> String {
        let output = self.shell(script).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a script with its stdout on a terminal of this width, and returns that output.
    pub(crate) fn run_on_terminal(&self, script: &str, columns: u16) -> String {
        let size = nix::pty::Winsize { ws_row: 24, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        let terminal = nix::pty::openpty(&size, None).unwrap();
        // The marker ends the read, because the children of other tests may have inherited the terminal.
        let script = format!("trap 'echo END-OF-OUTPUT' EXIT; {script}");
        let mut shell = self.shell(&script);
        shell.stdout(terminal.slave);
        let _process = Process::run(shell);
        let lines = BufReader::new(File::from(terminal.master)).lines().map_while(Result::ok);
        lines.take_while(|line| line != "END-OF-OUTPUT").map(|line| line + "\n").collect()
    }

    #[track_caller]
    pub(crate) fn assert_fails(&self, script: &str, code: i32, cause: &str) {
        let output = self.shell(script).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(code) && stderr.contains(cause), "{script}: {}: {stderr}", output.status);
    }
}
