//! Runs one server process on free ports, with an empty or existing data directory, and kills it on drop.
//!
//! etcd and detcd get identical arguments. Each server leads its own process group, which is killed as a whole, so
//! nothing is left to disturb the next measurement.

use std::fmt;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::node_config::NodeConfig;
use crate::host::cpu::CpuClock;
use crate::load::access::{Access, Certificate};
use crate::load::client::{CallError, Caller, Response};
use crate::load::requests::Requests;
use crate::load::{KeyOrder, Shape, Workload};

/// Timeout for a server to acknowledge its first put.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a single readiness check.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(20);
/// A shorter poll interval, used when the startup time is being measured.
const READY_INTERVAL: Duration = Duration::from_millis(2);
/// Timeout for a graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// A `/readyz` response is only a few lines.
const READY_BYTES_MAX: u64 = 64 << 10;
/// How much of the end of a server's log is included in errors.
const LOG_TAIL_BYTES: usize = 2000;

/// The servers that are compared.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Kind {
    Detcd,
    Etcd,
    /// The baseline server, which only persists puts.
    Floor,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Detcd => "detcd",
            Self::Etcd => "etcd",
            Self::Floor => "floor",
        })
    }
}

/// A failure to start or stop a server.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The process or its files could not be created.
    #[error("{kind}: {error}")]
    Start { kind: Kind, error: io::Error },
    /// The process exited before it was ready.
    #[error("{kind} exited with {status}: {log_tail}")]
    Exited { kind: Kind, status: ExitStatus, log_tail: String },
    /// The process is running, but did not become ready or stop in time.
    #[error("{kind} timed out while starting or stopping: {log_tail}")]
    TimedOut { kind: Kind, log_tail: String },
}

/// A running server.
#[derive(Debug)]
pub struct Server {
    kind: Kind,
    address: SocketAddr,
    child: Child,
    temp_dir: TempDir,
    /// When the process was started.
    started: Instant,
}

impl Server {
    /// Starts the server with a new directory under `parent` and waits until it acknowledges a put.
    pub async fn start(kind: Kind, program: &Path, parent: &Path) -> Result<Self, ServerError> {
        let mut server = Self::spawn(kind, program, parent).map_err(|error| ServerError::Start { kind, error })?;
        server.wait_until_ready(&Access::default()).await?;
        Ok(server)
    }

    /// Like `start`, but serves clients over TLS. Also returns the client settings.
    pub async fn start_tls(kind: Kind, program: &Path, parent: &Path) -> Result<(Self, Access), ServerError> {
        let result = Self::spawn_tls(kind, program, parent);
        let (mut server, access) = result.map_err(|error| ServerError::Start { kind, error })?;
        server.wait_until_ready(&access).await?;
        Ok((server, access))
    }

    /// Starts the server on the directory `data`, which is not deleted, and waits for `/readyz`. Also returns the
    /// startup time.
    pub async fn start_on(
        kind: Kind,
        program: &Path,
        parent: &Path,
        data: &Path,
    ) -> Result<(Self, Duration), ServerError> {
        let result = Self::spawn_on(kind, program, parent, Some(data));
        let mut server = result.map_err(|error| ServerError::Start { kind, error })?;
        server.wait_for_readyz().await?;
        let elapsed = server.started.elapsed();
        Ok((server, elapsed))
    }

    /// Polls `/readyz` until it succeeds.
    pub async fn wait_for_readyz(&mut self) -> Result<(), ServerError> {
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            self.check_alive()?;
            if let Ok(Ok(true)) = timeout(ATTEMPT_TIMEOUT, is_ready(self.address)).await {
                return Ok(());
            }
            sleep(READY_INTERVAL).await;
        }
        Err(ServerError::TimedOut { kind: self.kind, log_tail: self.log_tail() })
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub async fn stop(mut self) -> Result<(), ServerError> {
        let kind = self.kind;
        let on_error = |error| ServerError::Start { kind, error };
        kill(self.pid(), Signal::SIGTERM).map_err(|error| on_error(error.into()))?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while Instant::now() < deadline {
            if self.child.try_wait().map_err(on_error)?.is_some() {
                return Ok(());
            }
            sleep(ATTEMPT_INTERVAL).await;
        }
        Err(ServerError::TimedOut { kind, log_tail: self.log_tail() })
    }

    /// The client address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn process_id(&self) -> u32 {
        self.child.id()
    }

    pub fn cpu_clock(&self) -> Result<CpuClock, Errno> {
        CpuClock::of(self.child.id())
    }

    fn spawn(kind: Kind, program: &Path, parent: &Path) -> io::Result<Self> {
        Self::spawn_on(kind, program, parent, None)
    }

    /// Starts a cluster member on its data directory, which is not deleted. Does not wait for readiness.
    pub fn start_member(kind: Kind, program: &Path, parent: &Path, config: &NodeConfig) -> Result<Self, ServerError> {
        let result = create_temp_dir(kind, parent).and_then(|temp_dir| Self::spawn_in(temp_dir, kind, program, config));
        result.map_err(|error| ServerError::Start { kind, error })
    }

    fn spawn_on(kind: Kind, program: &Path, parent: &Path, data: Option<&Path>) -> io::Result<Self> {
        let temp_dir = create_temp_dir(kind, parent)?;
        let data = data.map_or_else(|| temp_dir.path().join("data"), PathBuf::from);
        Self::spawn_in(temp_dir, kind, program, &NodeConfig::standalone(data)?)
    }

    fn spawn_in(temp_dir: TempDir, kind: Kind, program: &Path, config: &NodeConfig) -> io::Result<Self> {
        let log = File::create(temp_dir.path().join("log"))?;
        let address = config.client;
        let started = Instant::now();
        let child = Command::new(program)
            .args(config.arguments(kind))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()?;
        Ok(Self { kind, address, child, temp_dir, started })
    }

    fn spawn_tls(kind: Kind, program: &Path, parent: &Path) -> io::Result<(Self, Access)> {
        let temp_dir = create_temp_dir(kind, parent)?;
        let identity = Certificate::generate()?;
        let files = identity.save(temp_dir.path())?;
        let config = NodeConfig { tls: Some(files), ..NodeConfig::standalone(temp_dir.path().join("data"))? };
        Ok((Self::spawn_in(temp_dir, kind, program, &config)?, identity.access))
    }

    async fn wait_until_ready(&mut self, access: &Access) -> Result<(), ServerError> {
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            self.check_alive()?;
            // Until then, the server may have no listener or no leader.
            if let Ok(Ok(Response::Message(_))) = timeout(ATTEMPT_TIMEOUT, put_once(self.address, access)).await {
                return Ok(());
            }
            sleep(ATTEMPT_INTERVAL).await;
        }
        Err(ServerError::TimedOut { kind: self.kind, log_tail: self.log_tail() })
    }

    /// Fails with the end of the server log if the process has exited.
    pub fn check_alive(&mut self) -> Result<(), ServerError> {
        let kind = self.kind;
        match self.child.try_wait().map_err(|error| ServerError::Start { kind, error })? {
            Some(status) => Err(ServerError::Exited { kind, status, log_tail: self.log_tail() }),
            None => Ok(()),
        }
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(i32::try_from(self.child.id()).expect("the kernel's process ids are positive"))
    }

    fn log_tail(&self) -> String {
        let log = fs::read(self.temp_dir.path().join("log")).unwrap_or_default();
        let tail = &log[log.len().saturating_sub(LOG_TAIL_BYTES)..];
        String::from_utf8_lossy(tail).trim().to_owned()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Once the child has been reaped, its PID may belong to another process.
        if let Ok(None) = self.child.try_wait() {
            let _ = killpg(self.pid(), Signal::SIGKILL);
            let _ = self.child.wait();
        }
    }
}

/// Creates a directory for a server's log, and for its data unless another is given.
fn create_temp_dir(kind: Kind, parent: &Path) -> io::Result<TempDir> {
    fs::create_dir_all(parent)?;
    tempfile::Builder::new().prefix(&format!("{kind}-")).tempdir_in(parent)
}

/// The first line of the program's `--version` output.
pub fn version(program: &Path) -> io::Result<String> {
    let output = Command::new(program).arg("--version").stdin(Stdio::null()).output()?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
}

/// Whether `/readyz` returns 200.
async fn is_ready(server: SocketAddr) -> io::Result<bool> {
    let mut socket = TcpStream::connect(server).await?;
    socket.write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await?;
    let mut response = Vec::new();
    socket.take(READY_BYTES_MAX).read_to_end(&mut response).await?;
    Ok(response.starts_with(b"HTTP/1.1 200 "))
}

async fn put_once(server: SocketAddr, access: &Access) -> Result<Response, CallError> {
    let shape = Shape { workload: Workload::Put, key_order: KeyOrder::Sequential, keys: 1, value_bytes: 16, seed: 0 };
    Caller::connect_as(server, access).await?.call(Requests::new(shape).generate(0)).await
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn shell(kind: Kind) -> io::Result<Server> {
        // `/bin/sh --data-dir=…` exits immediately with an invalid-option error.
        Server::spawn(kind, Path::new("/bin/sh"), &std::env::temp_dir())
    }

    #[tokio::test]
    async fn early_exit_is_reported_with_log_tail() {
        let mut server = shell(Kind::Etcd).expect("a shell");
        match server.wait_until_ready(&Access::default()).await {
            Err(ServerError::Exited { kind: Kind::Etcd, status, log_tail }) => {
                assert!(!status.success());
                assert!(!log_tail.is_empty());
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn dropping_server_removes_process_and_directory() {
        let temp_dir = tempfile::tempdir().expect("a temporary directory");
        let path = temp_dir.path().to_owned();
        let child = Command::new("sleep").arg("60").process_group(0).spawn().expect("spawn sleep");
        let id = child.id();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        drop(Server { kind: Kind::Floor, address, child, temp_dir, started: Instant::now() });
        assert!(!path.exists());
        assert!(!Path::new(&format!("/proc/{id}")).exists());
    }

    #[tokio::test]
    async fn only_status_200_counts_as_ready() {
        for (status_line, ready) in
            [("HTTP/1.1 200 OK", true), ("HTTP/1.1 503 Service Unavailable", false), ("", false)]
        {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            let address = listener.local_addr().expect("the listener is bound");
            let server = tokio::spawn(async move {
                let (mut socket, _) = listener.accept().await.expect("a client");
                let mut request = [0; 16];
                socket.read_exact(&mut request).await.expect("a request");
                assert_eq!(&request, b"GET /readyz HTTP");
                socket.write_all(format!("{status_line}\r\n\r\n").as_bytes()).await.expect("a reader");
                socket.shutdown().await.expect("a reader");
                // Closing with unread data would send a TCP reset.
                socket.read_to_end(&mut Vec::new()).await.expect("the rest of the request");
            });
            assert_eq!(is_ready(address).await.expect("a response"), ready, "{status_line}");
            server.await.expect("no panic");
        }
    }

    #[tokio::test]
    async fn stop_waits_for_process_exit() {
        let temp_dir = tempfile::tempdir().expect("a temporary directory");
        let child = Command::new("sleep").arg("60").process_group(0).spawn().expect("spawn sleep");
        let id = child.id();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let server = Server { kind: Kind::Floor, address, child, temp_dir, started: Instant::now() };
        server.stop().await.expect("the process exits on SIGTERM");
        assert!(!Path::new(&format!("/proc/{id}")).exists());
    }

    #[test]
    fn version_fails_for_missing_program() {
        assert!(version(Path::new("/nonexistent/etcd")).is_err());
    }
}
