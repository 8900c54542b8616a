//! A temporary cluster in one process, on real ports.
//!
//! - This file: ports, directories and members
//! - `faults`: injects and heals faults
//! - `requests`: the requests that the cluster sends to itself
//! - `backup`: saves a snapshot and restores it

mod backup;
pub(crate) mod faults;
mod requests;

use std::ffi::OsStr;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use detcd_core::membership::reconfig::quorum;
use detcd_io::store::lmdb::Lmdb;
use detcd_services::context::ServerContext;
use futures_util::future::try_join_all;
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;
use tokio::sync::watch;

use self::backup::Backup;
use crate::config::Config;
use crate::error::{Error, ErrorKind};
use crate::server::{Server, spawn_error};

const MEMBERS_MAX: usize = 9;
/// Members preallocate two segments and the reserve, and the temporary directory is often in memory.
const WAL_SEGMENT_BYTES: u64 = 2_000_000;
const STORE_RESERVE_BYTES: u64 = 2 << 20;
const OPERATION_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// These differ from the binary's defaults.
const DEFAULT_FLAGS: [&str; 3] = ["--unsafe-no-fsync", "--bcrypt-cost=4", "--memory-budget=1GiB"];

type Context = ServerContext<Lmdb>;

/// The options of a [`TestCluster`].
#[derive(Clone, Debug)]
#[must_use]
pub struct TestClusterBuilder {
    members: usize,
    address: SocketAddr,
    flags: Config,
}

/// A cluster for tests, with plaintext ports and a temporary directory. Dropping it stops it and deletes its data.
///
/// Its members skip fsync, use the cheapest password hash and have a memory budget of 1 GiB. All timing is etcd's.
/// Each takes 6 MiB of disk space while it is empty.
/// They are numbered from 0 and keep their ports across restarts. Methods that wait fail after a minute.
#[derive(Debug)]
#[must_use = "dropping a cluster stops it"]
pub struct TestCluster {
    members: Vec<Member>,
    ambiguous_writes: Arc<AtomicU32>,
    backup: Option<Backup>,
    /// Dropped after the members, like the directory.
    _ports: Vec<Socket>,
    directory: TempDir,
}

#[derive(Debug)]
struct Member {
    server: Server,
    config: Config,
    data_dir: PathBuf,
    peer_url: String,
    is_partitioned: bool,
    unreachable_peers: watch::Sender<Vec<String>>,
}

impl TestClusterBuilder {
    /// Serves clients on consecutive ports from `address`. The default is `127.0.0.1:0`, which picks free ports.
    pub fn listen(self, address: SocketAddr) -> Self {
        Self { address, ..self }
    }

    /// Sets a [flag](Config::flag) on every member. The cluster overrides names, directories, URLs and `config-file`.
    pub fn flag(self, name: &str, value: impl AsRef<OsStr>) -> Self {
        Self { flags: self.flags.flag(name, value), ..self }
    }

    /// Sets flags in command-line syntax on every member.
    pub fn args(self, args: impl IntoIterator<Item = impl Into<std::ffi::OsString>>) -> Self {
        Self { flags: self.flags.extend(&Config::from_args(args)), ..self }
    }

    /// Starts the cluster, and waits until all members serve clients.
    ///
    /// # Errors
    /// The options are invalid, or a member failed to start.
    pub async fn start(self) -> Result<TestCluster, Error> {
        if !(1..=MEMBERS_MAX).contains(&self.members) {
            return Err(ErrorKind::Config.with(format!("a test cluster has 1 to {MEMBERS_MAX} members")));
        }
        let directory = TempDir::with_prefix("detcd-test-").map_err(|error| {
            ErrorKind::Failed.with(format!("failed to create a temporary directory: {error}; check TMPDIR"))
        })?;
        let (mut ports, mut urls, mut members) = (Vec::new(), Vec::new(), Vec::new());
        for offset in (0..).take(self.members) {
            let port = if self.address.port() == 0 { Some(0) } else { self.address.port().checked_add(offset) };
            let port = port.ok_or_else(|| ErrorKind::Config.with("the client ports exceed 65535; use a lower port"))?;
            urls.push((
                reserve(self.address.ip(), port, &mut ports)?,
                reserve(Ipv4Addr::LOCALHOST.into(), 0, &mut ports)?,
            ));
        }
        let initial: Vec<_> = urls.iter().enumerate().map(|(index, (_, peer))| format!("m{index}={peer}")).collect();
        for (index, (client_url, peer_url)) in urls.into_iter().enumerate() {
            let name = format!("m{index}");
            let unreachable_peers = watch::Sender::default();
            let data_dir = directory.path().join(&name);
            let config = self.flags.clone().client_url(&client_url).peer_url(&peer_url).flag("name", name);
            // Faults must never reach files outside the temporary directory.
            let config = config.flag("data-dir", &data_dir).flag("wal-dir", "").flag("config-file", "");
            let config = config.flag("initial-cluster", initial.join(","));
            let server = start_server(&config, &unreachable_peers)?;
            members.push(Member { server, config, data_dir, peer_url, is_partitioned: false, unreachable_peers });
        }
        let cluster = TestCluster { members, ambiguous_writes: Arc::default(), backup: None, _ports: ports, directory };
        with_timeout(cluster.ready()).await?;
        Ok(cluster)
    }
}

impl TestCluster {
    /// Starts a cluster of 1 to 9 members on free ports, and waits until all serve clients.
    ///
    /// # Errors
    /// As for [`TestClusterBuilder::start`].
    pub async fn start(members: usize) -> Result<Self, Error> {
        Self::builder(members).start().await
    }

    /// Prepares a cluster with other ports or flags.
    pub fn builder(members: usize) -> TestClusterBuilder {
        TestClusterBuilder {
            members,
            address: (Ipv4Addr::LOCALHOST, 0).into(),
            flags: Config::from_args(DEFAULT_FLAGS),
        }
    }

    /// The client URL of each member, such as `http://127.0.0.1:41327`.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().flat_map(|member| member.server.endpoints().to_vec()).collect()
    }

    /// One member. If you stop it, [`Self::heal`] restarts it.
    ///
    /// # Panics
    /// The index is out of range.
    pub fn member(&self, index: usize) -> &Server {
        &self.members[index].server
    }

    /// The indexes of the members that run and are not partitioned.
    #[must_use]
    pub fn available(&self) -> Vec<usize> {
        self.available_contexts().into_iter().map(|(index, _)| index).collect()
    }

    /// Waits until the [available](Self::available) members have a leader, and returns its index.
    ///
    /// # Errors
    /// They are not a quorum.
    pub async fn leader(&self) -> Result<usize, Error> {
        Ok(with_timeout(self.leader_context()).await?.0)
    }

    async fn leader_context(&self) -> Result<(usize, Context), Error> {
        loop {
            let available = self.available_contexts();
            if available.len() < quorum(self.members.len()) {
                return Err(ErrorKind::Rejected.with("the cluster has no quorum; heal it first"));
            }
            let is_followed = |leader: &Context| {
                available.iter().all(|(_, other)| other.driver().state().leader() == Some(leader.identity().member))
            };
            if let Some(leader) = available.iter().find(|(_, context)| is_followed(context)) {
                return Ok(leader.clone());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn available_contexts(&self) -> Vec<(usize, Context)> {
        let connected = self.members.iter().enumerate().filter(|(_, member)| !member.is_partitioned);
        connected.filter_map(|(index, member)| Some((index, member.server.handle.context()?))).collect()
    }

    fn running_contexts(&self) -> Vec<Context> {
        self.members.iter().filter_map(|member| member.server.handle.context()).collect()
    }

    async fn ready(&self) -> Result<(), Error> {
        try_join_all(self.members.iter().map(|member| member.server.ready())).await.map(drop)
    }

    async fn restart_stopped(&mut self) -> Result<(), Error> {
        for member in self.members.iter_mut().filter(|member| member.server.handle.context().is_none()) {
            // A member that failed by itself fails the test.
            member.server.kill().await?;
            member.server = start_server(&member.config, &member.unreachable_peers)?;
        }
        self.ready().await
    }
}

fn start_server(config: &Config, unreachable_peers: &watch::Sender<Vec<String>>) -> Result<Server, Error> {
    let (mut config, mut environment) = config.resolve()?;
    config.data.wal_segment_bytes = WAL_SEGMENT_BYTES;
    config.data.store_reserve.bytes = STORE_RESERVE_BYTES;
    environment.partition = Some(unreachable_peers.subscribe());
    Server::start_in(config, environment).map_err(spawn_error)
}

/// Binds a port without listening, and returns its URL. Linux then gives the port to no other test, even while its
/// member is stopped, but lets the member bind it too.
fn reserve(ip: IpAddr, port: u16, reserved: &mut Vec<Socket>) -> Result<String, Error> {
    let address = SocketAddr::new(ip, port);
    let mut bind = || {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        let bound = socket.local_addr()?.as_socket().unwrap_or(address);
        // Other systems refuse the second bind.
        reserved.extend(cfg!(target_os = "linux").then_some(socket));
        io::Result::Ok(format!("http://{bound}"))
    };
    bind().map_err(|error| ErrorKind::Failed.with(format!("failed to bind {address}: {error}; use another address")))
}

async fn with_timeout<T>(operation: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let result = tokio::time::timeout(OPERATION_TIMEOUT, operation).await;
    result.unwrap_or_else(|_| Err(ErrorKind::Rejected.with("timed out waiting for the test cluster; check its log")))
}
