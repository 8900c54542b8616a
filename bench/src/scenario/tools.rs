//! Scenarios for the command-line tools, which are found next to their server's binary. Both sets of tools use the same
//! server and the same backup file.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::dataset::Contents;
use super::runner::{ScenarioError, ScenarioRunner};
use crate::cluster::server::{Kind, Server};
use crate::host::process::peak_bytes;

impl ScenarioRunner<'_> {
    /// Starts one process per put, as a script would.
    pub(super) async fn tool_puts(&self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let server = self.server(self.first_server()).await?;
        let temp_dir = tempfile::tempdir_in(&self.options.directory)?;
        let endpoint = format!("--endpoints={}", server.address());
        let started = Instant::now();
        for _ in 0..self.scale.clients {
            wait_for_tool(
                self.spawn_tool(kind, "ctl", &[&endpoint, "put", "key", "value"], temp_dir.path())?,
                temp_dir.path(),
            )?;
        }
        Ok(vec![started.elapsed().as_secs_f64()])
    }

    pub(super) async fn tool_restore(&mut self, kind: Kind) -> Result<Vec<f64>, ScenarioError> {
        let source = self.first_server();
        let parent = &self.options.directory;
        let data = self.dataset(source, Contents::Large).await?.path();
        let backup = std::path::absolute(data.with_file_name("backup"))?;
        let temp_dir = tempfile::tempdir_in(parent)?;
        let (file, temp_dir) = (backup.to_string_lossy(), temp_dir.path());
        if !backup.exists() {
            let (server, _) = Server::start_on(source, self.program(source), parent, &data).await?;
            let endpoint = format!("--endpoints={}", server.address());
            wait_for_tool(
                self.spawn_tool(source, "ctl", &[&endpoint, "snapshot", "save", &file], temp_dir)?,
                temp_dir,
            )?;
        }
        self.sync_disks();
        let started = Instant::now();
        let mut peak = 0;
        let mut child = self.spawn_tool(kind, "utl", &["snapshot", "restore", &file], temp_dir)?;
        while child.try_wait()?.is_none() {
            peak = peak_bytes(child.id()).unwrap_or(peak);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        wait_for_tool(child, temp_dir)?;
        Ok(vec![started.elapsed().as_secs_f64(), peak as f64 / 1e6, backup.metadata()?.len() as f64 / 1e6])
    }

    fn tool_path(&self, kind: Kind, suffix: &str) -> PathBuf {
        self.program(kind).with_file_name(format!("{kind}{suffix}"))
    }

    /// Whether the tools are installed. A server binary may come without them.
    pub(super) fn has_tools(&self, kind: Kind) -> bool {
        [(kind, "ctl"), (kind, "utl"), (self.first_server(), "ctl")]
            .iter()
            .all(|(owner, suffix)| self.tool_path(*owner, suffix).exists())
    }

    fn spawn_tool(&self, kind: Kind, suffix: &str, args: &[&str], temp_dir: &Path) -> Result<Child, ScenarioError> {
        let program = std::path::absolute(self.tool_path(kind, suffix))?;
        let log = File::create(temp_dir.join("log"))?;
        Ok(Command::new(program)
            .args(args)
            .env_clear()
            .current_dir(temp_dir)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()?)
    }
}

fn wait_for_tool(mut tool: Child, temp_dir: &Path) -> io::Result<()> {
    if tool.wait()?.success() { Ok(()) } else { Err(io::Error::other(fs::read_to_string(temp_dir.join("log"))?)) }
}
