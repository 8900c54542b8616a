//! Runs the servers of every scenario. A single server is a cluster of one member.
//!
//! - `spec`: which server to start, and its command line.
//! - `probes`: requests that check a member's state.
//!
//! Invariant: dropping a [`Cluster`] kills its members, so nothing is left to disturb the next measurement.

mod probes;
mod spec;

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use detcd_launcher::{Process, Signal, redirect_output};
use nix::errno::Errno;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

pub use self::spec::{COMMON_FLAGS, ClusterSpec, Kind, MemberConfig, version};
use crate::host::cpu::CpuClock;
use crate::host::process::Meter;
use crate::load::Access;

/// Timeout for a member to start, to catch up or to stop.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A shorter poll interval, because the time until `/readyz` succeeds is measured.
const READY_INTERVAL: Duration = Duration::from_millis(2);
/// How much of the end of a server log is included in errors.
const LOG_TAIL_BYTES: usize = 2000;

#[derive(Debug)]
pub struct Cluster {
    spec: ClusterSpec,
    configs: Vec<MemberConfig>,
    access: Access,
    /// `None` while a member is down.
    processes: Vec<Option<Process>>,
    /// Declared last, so that the members are killed before their directories are removed.
    temp_dir: TempDir,
}

impl Cluster {
    /// Chooses the ports and directories, but starts no member.
    pub fn new(mut spec: ClusterSpec) -> io::Result<Self> {
        if ![1, 3, 5].contains(&spec.members) {
            return Err(io::Error::other("a cluster must have 1, 3 or 5 members"));
        }
        fs::create_dir_all(&spec.parent)?;
        let temp_dir = tempfile::Builder::new().prefix(&format!("{}-", spec.kind)).tempdir_in(&spec.parent)?;
        let access = if spec.has_tls { spec.set_up_tls(temp_dir.path())? } else { Access::default() };
        let configs = spec.member_configs(temp_dir.path());
        let processes = configs.iter().map(|_| None).collect();
        Ok(Self { spec, configs, access, processes, temp_dir })
    }

    /// Starts all members, and waits until each has acknowledged a put. The attempts do not overlap, so none of them
    /// can reach a scenario's watchers later.
    pub async fn start(spec: ClusterSpec) -> io::Result<Self> {
        let mut cluster = Self::new(spec)?;
        let members = 0..cluster.configs.len();
        members.clone().try_for_each(|member| cluster.start_member(member))?;
        for member in members {
            let started = Instant::now();
            while !probes::accepts_put(cluster.configs[member].client, cluster.access.clone()).await {
                cluster.check_progress(member, started, "accept a put")?;
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(cluster)
    }

    /// Starts these members at once, and returns the time until `/readyz` succeeds on all of them. Writes no key.
    pub async fn start_until_ready(&mut self, members: Range<usize>) -> io::Result<Duration> {
        let started = Instant::now();
        members.clone().try_for_each(|member| self.start_member(member))?;
        for member in members {
            while !probes::is_ready(self.configs[member].client).await {
                self.check_progress(member, started, "become ready")?;
                sleep(READY_INTERVAL).await;
            }
        }
        Ok(started.elapsed())
    }

    /// Starts a member without waiting for it.
    pub fn start_member(&mut self, member: usize) -> io::Result<()> {
        let mut command = self.spec.command(&self.configs[member], &self.configs);
        redirect_output(&mut command, &self.log_path(member))?;
        self.processes[member] = Some(Process::run_in_group(command)?);
        Ok(())
    }

    /// Kills a member with SIGKILL, simulating a machine failure.
    pub fn kill(&mut self, member: usize) {
        self.processes[member] = None;
    }

    /// Shuts the members down gracefully, one after the other.
    pub async fn stop(mut self) -> io::Result<()> {
        self.check_alive()?;
        for member in 0..self.processes.len() {
            let Some(mut process) = self.processes[member].take() else { continue };
            process.signal(Signal::SIGTERM);
            let started = Instant::now();
            while process.is_running() {
                self.check_progress(member, started, "stop")?;
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// The first member's client address.
    pub fn address(&self) -> SocketAddr {
        self.configs[0].client
    }

    /// The client addresses of the first three members. A single member's address is repeated.
    pub fn addresses(&self) -> [SocketAddr; 3] {
        std::array::from_fn(|index| self.configs[index % self.configs.len()].client)
    }

    pub fn access(&self) -> &Access {
        &self.access
    }

    pub fn configs(&self) -> &[MemberConfig] {
        &self.configs
    }

    /// The PIDs of the running members.
    pub fn process_ids(&self) -> Vec<u32> {
        self.processes.iter().flatten().map(Process::id).collect()
    }

    /// Starts measuring the CPU time of the running members.
    pub fn meter(&self) -> Result<Meter, Errno> {
        Meter::start(self.process_ids().into_iter().map(CpuClock::of).collect::<Result<Vec<_>, _>>()?)
    }

    /// Fails with the end of its server log if a member has exited without being killed.
    pub fn check_alive(&mut self) -> io::Result<()> {
        for member in 0..self.processes.len() {
            if let Some(status) = self.processes[member].as_mut().and_then(Process::exit_status) {
                return Err(self.failure(member, &format!("exited with {status}")));
            }
        }
        Ok(())
    }

    /// Waits until a restarted member acknowledges a put. The interval between attempts grows to 5 % of the elapsed
    /// time, which limits the open connections.
    pub async fn wait_until_serving(&mut self, member: usize) -> io::Result<()> {
        self.wait_for_put(&[member], |elapsed| POLL_INTERVAL.max(elapsed / 20)).await
    }

    /// Sends puts to `members` round-robin, until one succeeds. Attempts overlap, so a dropped proposal does not
    /// prolong the measured time. `interval` maps the elapsed time to the time until the next attempt.
    pub async fn wait_for_put(&mut self, members: &[usize], interval: fn(Duration) -> Duration) -> io::Result<()> {
        let started = Instant::now();
        let mut attempts = JoinSet::new();
        loop {
            for &member in members {
                attempts.spawn(probes::accepts_put(self.configs[member].client, self.access.clone()));
                let next_attempt = Instant::now() + interval(started.elapsed());
                while let Ok(Some(has_succeeded)) = timeout_at(next_attempt, attempts.join_next()).await {
                    if has_succeeded? {
                        return Ok(());
                    }
                }
                sleep_until(next_attempt).await;
                self.check_progress(member, started, "accept a put")?;
            }
        }
    }

    /// Returns the member that reports itself as leader.
    pub async fn leader(&self) -> io::Result<usize> {
        let started = Instant::now();
        while started.elapsed() < WAIT_TIMEOUT {
            for (member, config) in self.configs.iter().enumerate() {
                if let Some(status) = probes::status(config.client, &self.access).await
                    && status.header.as_ref().is_some_and(|header| header.member_id == status.leader)
                {
                    return Ok(member);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(io::Error::other("no leader was elected"))
    }

    /// Waits until `member` reaches the current applied index of `other`.
    pub async fn wait_until_caught_up(&mut self, member: usize, other: usize) -> io::Result<()> {
        let target = self.applied_index(other).await.ok_or_else(|| self.failure(other, "did not report its status"))?;
        let started = Instant::now();
        while self.applied_index(member).await.is_none_or(|index| index < target) {
            self.check_progress(member, started, "catch up")?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn applied_index(&self, member: usize) -> Option<u64> {
        Some(probes::status(self.configs[member].client, &self.access).await?.raft_applied_index)
    }

    /// Ends a wait for `member` to do `action`, if any member has exited or the wait has timed out.
    fn check_progress(&mut self, member: usize, started: Instant, action: &str) -> io::Result<()> {
        if WAIT_TIMEOUT < started.elapsed() {
            return Err(self.failure(member, &format!("did not {action} in time")));
        }
        self.check_alive()
    }

    fn failure(&self, member: usize, problem: &str) -> io::Error {
        let log = fs::read(self.log_path(member)).unwrap_or_default();
        let tail = String::from_utf8_lossy(&log[log.len().saturating_sub(LOG_TAIL_BYTES)..]);
        io::Error::other(format!("member {} {problem}: {}", self.configs[member].name, tail.trim()))
    }

    fn log_path(&self, member: usize) -> PathBuf {
        self.temp_dir.path().join(format!("{}.log", self.configs[member].name))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[tokio::test]
    async fn early_exit_is_reported_with_the_log_and_leaves_no_directory() {
        let parent = tempfile::tempdir().unwrap();
        // `sleep --name …` exits at once, and complains about the option.
        let result = Cluster::start(ClusterSpec::new(Kind::Etcd, Path::new("sleep"), parent.path())).await;
        let error = result.unwrap_err().to_string();
        assert!(error.starts_with("member m1 exited with") && error.contains("--name"), "{error}");
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
    }
}
