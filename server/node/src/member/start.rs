//! The steps of a start that only a real machine has: binding ports, discovery, and opening LMDB.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use detcd_common::log::{Line, Log, Severity};
use detcd_config::discovery::Discovery;
use detcd_config::{Config, Data};
use detcd_io::boot::execute::Booted;
use detcd_io::boot::inspect::inspect;
use detcd_io::boot::machine::{Machine, go_arch};
use detcd_io::boot::options::{StartOptions, single_member_cluster};
use detcd_io::boot::plan::{Plan, StartPlan, plan};
use detcd_io::boot::refusal::StartRefusal;
use detcd_io::disk::{RealDisk, sizing};
use detcd_io::entropy::Entropy;
use detcd_io::fault::Fault;
use detcd_io::store::lmdb::Lmdb;
use detcd_io::store::lmdb::pages::PageFile;
use detcd_services::auto_cluster::Agent;
use tokio::sync::watch;

use crate::discovery::{DiscoveryError, discover};
use crate::member::failure::Failure;
use crate::member::listeners::{self, BoundListeners, ClientListener, ListenerTasks};
use crate::peer::auto_cluster::{self, RealEnvironment};
use crate::peer::discovery::fetch_running_cluster;
use crate::peer::starting::Starting;
use crate::platform::descriptors;
use crate::platform::store_crash;
use crate::transport::connection_limit::{ConnectionSlots, Listener};
use crate::transport::dialer::Dialer;
use crate::transport::resolver::Resolver;

/// Timeout for resolving the host names in this member's URLs, as in etcd.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The member's listeners. Peers are served immediately, and clients once the member has published its attributes.
pub(super) struct Ports {
    pub(super) clients: Vec<ClientListener>,
    pub(super) monitors: Vec<Listener>,
    pub(super) peers: ListenerTasks,
    pub(super) starting: Starting,
    pub(super) closing_peers: watch::Sender<bool>,
    pub(super) places: Vec<Arc<ConnectionSlots>>,
    /// Dials peers.
    pub(super) dialer: Dialer,
    /// Present with `--auto-cluster`.
    pub(super) agent: Option<Arc<Agent<Lmdb>>>,
}

impl Ports {
    pub(super) async fn open(config: &Config) -> Result<Self, Failure> {
        let BoundListeners { clients, metrics, peers, slots, peer_tls } = listeners::bind(config).await?;
        let dialer = Dialer::new(peer_tls, config.sockets.local_address);
        let (closing_peers, closed) = watch::channel(false);
        let starting = Starting::default();
        let backup_url = config.data.backup.as_ref().map(|backup| backup.url.clone());
        let data_dir = config.data.paths.data_dir.clone();
        let agent = Agent::new(config, RealEnvironment::new(dialer.clone(), backup_url, data_dir), entropy()?);
        let peers = listeners::serve_peers(peers, &auto_cluster::with_route(starting.router(), agent.clone()), &closed);
        Ok(Self { clients, monitors: metrics, peers, starting, closing_peers, places: slots, dialer, agent })
    }
}

/// Shrinks the WAL segments and the store's reserve on small volumes.
pub(super) fn fit_to_volumes(mut config: Config) -> Config {
    let data = &mut config.data;
    let segment_bytes = sizing::segment_bytes(&data.paths.wal_dir, data.wal_segment_bytes);
    let reserve_bytes = sizing::reserve_bytes(&data.paths.store(), data.store_reserve.bytes);
    if segment_bytes < data.wal_segment_bytes || reserve_bytes < data.store_reserve.bytes {
        tracing::info!(segment_bytes, reserve_bytes, "scaled the disk space reserves to a small volume");
    }
    if reserve_bytes < data.store_reserve.bytes {
        // A batch that exceeds the reserve stalls on a full disk, and so do the deletes behind it.
        let overlay_max = &mut config.store.overlay_max;
        overlay_max.bytes = overlay_max.bytes.min(usize::try_from(reserve_bytes / 4).unwrap_or(usize::MAX));
    }
    (data.wal_segment_bytes, data.store_reserve.bytes) = (segment_bytes, reserve_bytes);
    config
}

pub(super) fn entropy() -> Result<Entropy, Failure> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).map_err(|error| Failure::Process(std::io::Error::other(error.to_string())))?;
    Ok(Entropy::from_bytes(seed))
}

/// A store that is marked corrupt may crash LMDB, so its pages are checked before it is mapped. So are those of any
/// store in a program without the crash handler, which would write no marker and crash again at each start. In any
/// other store, only the pages that commits rewrite are checked, because a large store would take too long.
pub(super) fn open_store(disk: RealDisk, data: &Data, directory: &Path) -> Result<Lmdb, Fault> {
    let file = directory.join("data.mdb");
    // A crash during the first start can leave an empty file.
    let has_pages = file.metadata().is_ok_and(|metadata| 0 < metadata.len());
    let is_unguarded = has_pages && !store_crash::is_installed();
    if is_unguarded || data.paths.corruption_marker().exists() && file.exists() {
        let mut pages = PageFile::open(&file)?;
        pages.check_tables().and_then(|()| pages.check_free_list())?;
    } else if has_pages {
        PageFile::open(&file)?.check_rewritten_pages()?;
    }
    Lmdb::open_with_reserve(disk, directory, data.store_reserve)
}

/// Completes the start options with the lookups that a first start needs: discovery, name resolution and the running
/// cluster.
pub(super) async fn resolve_start_options(config: &Config, ports: &mut Ports) -> Result<StartOptions, DiscoveryError> {
    let mut options = config.start_options.clone();
    let machine = machine();
    let data_dir_state = inspect(&RealDisk::default(), &config.data.paths).await;
    if let Ok(StartPlan { plan: Plan::Restart(_) | Plan::Import(_), .. }) = plan(&data_dir_state, &options, &machine) {
        return Ok(options);
    }
    if let Some(discovery) = &config.urls.discovery {
        // A member that could not even start alone must not take an initial member's slot in discovery.
        options.initial_cluster = single_member_cluster(&options.name, &options.advertise_peer_urls);
        if !matches!(plan(&data_dir_state, &options, &machine), Ok(_) | Err(StartRefusal::NoPeersToJoin)) {
            // Boot reports the reason. If the obstacle is gone by then, it must not bootstrap a single-member cluster.
            options.initial_cluster.clear();
            return Ok(options);
        }
        ports.starting.never_ran();
        discover(discovery, &mut options).await?;
        // An attacker who forges an SRV record can get a public certificate for some host, but not for this domain.
        if let (Discovery::Dns { domain, .. }, None) = (discovery, &config.sockets.tls.peer.trusted_ca) {
            ports.dialer.expect_domain(domain);
        }
    }
    options.resolved = Resolver::default().resolve_all(options.hosts_to_resolve(), RESOLVE_TIMEOUT).await;
    // Skip querying the peers if the start would be refused regardless of their responses.
    if let Ok(StartPlan { plan: Plan::Create(_), .. }) | Err(StartRefusal::NoPeersToJoin) =
        plan(&data_dir_state, &options, &machine)
    {
        ports.starting.never_ran();
        options.running_cluster = fetch_running_cluster(&options, &ports.dialer).await;
    }
    match (&config.urls.discovery, plan(&data_dir_state, &options, &machine)) {
        (Some(Discovery::Service(_)), Err(StartRefusal::AlreadyBootstrapped { .. })) => Err(DiscoveryError::TokenUsed),
        _ => Ok(options),
    }
}

pub(super) fn machine() -> Machine {
    Machine {
        arch: go_arch(std::env::consts::ARCH).to_owned(),
        unsupported_arch: std::env::var("ETCD_UNSUPPORTED_ARCH").ok(),
        fd_limit: descriptors::limit(),
    }
}

pub(super) fn log_notices(booted: &Booted<RealDisk, Lmdb>, log: &Log) {
    for notice in &booted.warnings {
        let line = Line::new(Severity::Warn, notice.message());
        log.write(&match notice.field() {
            Some((name, value)) => line.with(name, value),
            None => line,
        });
    }
}

/// Warns, as etcd does, if other users can access the data directory.
pub(super) fn check_mode(directory: &Path) {
    let mode = directory.metadata().map_or(0, |metadata| metadata.mode() & 0o777);
    if mode & 0o077 != 0 {
        let error = format!("directory {directory:?} has mode {mode:o}, which allows access by other users");
        tracing::warn!(error, hint = "run chmod 700 on it", "check file permission");
    }
}
