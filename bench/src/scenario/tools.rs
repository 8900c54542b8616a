//! Scenarios for the command-line tools, which are found next to their server's binary. Both sets of tools use the same
//! server and the same backup file.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::dataset::Contents;
use super::process::peak_bytes;
use super::stage::{ScenarioError, ScenarioRunner};
use crate::table::server::{Kind, Server};

impl ScenarioRunner<'_> {
    /// Starts one process per put, as a script would.
    pub(super) async fn tool_puts(&self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let (server, home) = (self.server(self.first()).await?, tempfile::tempdir_in(&self.options.directory)?);
        let (endpoint, began) = (format!("--endpoints={}", server.address()), Instant::now());
        for _ in 0..self.scale.clients {
            finish(self.tool(kind, "ctl", &[&endpoint, "put", "key", "value"], home.path())?, home.path())?;
        }
        Ok(vec![began.elapsed().as_secs_f64()])
    }

    pub(super) async fn tool_restore(&mut self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let (maker, parent) = (self.first(), &self.options.directory);
        let data = self.dataset(maker, Contents::Large).await?.path();
        let (backup, home) = (std::path::absolute(data.with_file_name("backup"))?, tempfile::tempdir_in(parent)?);
        let (file, home) = (backup.to_string_lossy(), home.path());
        if !backup.exists() {
            let (server, _) = Server::start_on(maker, self.program(maker), parent, &data).await?;
            let endpoint = format!("--endpoints={}", server.address());
            finish(self.tool(maker, "ctl", &[&endpoint, "snapshot", "save", &file], home)?, home)?;
        }
        self.settle();
        let (began, mut peak) = (Instant::now(), 0);
        let mut restoring = self.tool(kind, "utl", &["snapshot", "restore", &file], home)?;
        while restoring.try_wait()?.is_none() {
            peak = peak_bytes(restoring.id()).unwrap_or(peak);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        finish(restoring, home)?;
        Ok(vec![began.elapsed().as_secs_f64(), peak as f64 / 1e6, backup.metadata()?.len() as f64 / 1e6])
    }

    fn tool_path(&self, kind: Kind, suffix: &str) -> PathBuf {
        self.program(kind).with_file_name(format!("{kind}{suffix}"))
    }

    /// Whether the tools are installed. A server binary may come without them.
    pub(super) fn has_tools(&self, kind: Kind) -> bool {
        [(kind, "ctl"), (kind, "utl"), (self.first(), "ctl")]
            .iter()
            .all(|(of, suffix)| self.tool_path(*of, suffix).exists())
    }

    fn tool(&self, kind: Kind, suffix: &str, words: &[&str], home: &Path) -> Result<Child, ScenarioError> {
        let program = std::path::absolute(self.tool_path(kind, suffix))?;
        let log = File::create(home.join("log"))?;
        Ok(Command::new(program).args(words).env_clear().current_dir(home).stdout(Stdio::null()).stderr(log).spawn()?)
    }
}

fn finish(mut tool: Child, home: &Path) -> io::Result<()> {
    if tool.wait()?.success() { Ok(()) } else { Err(io::Error::other(fs::read_to_string(home.join("log"))?)) }
}
