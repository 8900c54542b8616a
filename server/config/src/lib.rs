//! The server configuration: complete, validated, and independent of the source it came from.
//!
//! Invariant: a [`Config`] has passed every check that does not need the disk, and all its defaults are resolved.
//! Reading it has no side effects: warnings are returned as log lines and errors as values.
//!
//! - [`flags`]: the syntax of flags, environment variables and the config file
//! - [`mod@read`]: merges flags, environment variables and the config file
//! - [`validate`]: etcd's validation rules and error texts
//! - [`logging`], [`tls`], [`discovery`], [`auto_cluster`], [`backup`], [`auth`], [`watch`]: the options of each area
//! - [`jwt`]: the keys of `--auth-token=jwt`, and the tokens that they sign
//! - [`features`]: feature gates
//! - [`build`]: converts flag values into a `Config`, and rejects unsupported options
//! - `rollback`: the rollback variables, and the settings that etcd would refuse
//! - [`refused`]: configuration errors and their exit codes

pub mod auth;
pub mod auto_cluster;
pub mod backup;
pub mod build;
pub mod discovery;
pub mod features;
pub mod flags;
pub mod fuzz;
pub mod jwt;
pub mod logging;
pub mod memory;
mod policies;
pub mod read;
pub mod refused;
mod rollback;
mod strict;
pub mod tls;
mod tokens;
pub mod validate;
pub mod watch;

use std::net::IpAddr;
use std::time::Duration;

use detcd_common::log::{Format, Line, Output, Severity};
use detcd_core::memory::Shares;
use detcd_core::mvcc::auto_compact::Retention;
use detcd_core::policy::Policies;
use detcd_core::quota::reclaim::ReclaimConfig;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::options::StartOptions;
use detcd_io::boot::url::Url;
use detcd_io::store::backend::Reserve;
use detcd_io::store::online_copy::ChunkLimits;
use detcd_io::store::overlay::OverlayLimits;
use detcd_io::store_link::Linking;
use detcd_io::workers::apply::ApplyBudget;
use detcd_io::workers::compact::CompactionPace;

use crate::auth::Auth;

pub use features::Features;
pub use read::{read, read_bytes};
pub use refused::Refused;
pub use tls::Tls;

/// Everything that the operator configures for a member.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Config {
    /// The member's identity and cluster bootstrap options.
    pub start_options: StartOptions,
    pub data: Data,
    pub urls: Urls,
    pub sockets: Sockets,
    pub raft: Raft,
    pub limits: Limits,
    pub store: Store,
    pub watch: Watch,
    pub logging: Logging,
    pub audit: AuditConfig,
    pub warnings: Warnings,
    pub auth: Auth,
    pub features: Features,
    pub policies: Policies,
}

/// Where the audit log goes, and what it leaves out.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct AuditConfig {
    /// Empty if there is no audit log.
    pub outputs: Vec<Output>,
    /// None of them is empty.
    pub excluded_prefixes: Vec<Vec<u8>>,
}

/// Data directories and file retention.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Data {
    /// The data directory and the WAL directory.
    pub paths: MemberPaths,
    /// Whether a graceful shutdown leaves a database that etcd opens in place.
    pub exports_on_stop: bool,
    /// Whether `member/snap/db` is kept as a link to the store.
    pub linking: Linking,
    /// The number of applied entries between snapshots.
    pub snapshot_entries: u64,
    /// The number of entries retained for slow followers to catch up.
    pub catch_up_entries: u64,
    /// The number of WAL segments to retain; 0 is unlimited.
    pub wals_max: u64,
    /// The number of snapshot files to retain; 0 is unlimited.
    pub snapshots_max: u64,
    /// Disables fsync. A machine crash can then lose acknowledged writes.
    pub unsafe_no_fsync: bool,
    /// The size of a WAL segment. Has no flag.
    pub wal_segment_bytes: u64,
    /// Has no flag.
    pub store_reserve: Reserve,
    pub backup: Option<backup::BackupConfig>,
}

/// Listen and advertise URLs. Every list is sorted and deduplicated.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Urls {
    pub listen_peer: Vec<Url>,
    pub listen_client: Vec<Url>,
    /// If not empty, HTTP is served here instead of on the gRPC listeners.
    pub listen_client_http: Vec<Url>,
    /// Listeners that serve only metrics and health.
    pub listen_metrics: Vec<Url>,
    pub advertise_peer: Vec<Url>,
    pub advertise_client: Vec<Url>,
    /// The discovery service that finds the other initial members, if they are not listed.
    pub discovery: Option<discovery::Discovery>,
    pub auto_cluster: Option<auto_cluster::AutoClusterConfig>,
}

/// Socket and TLS options.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Sockets {
    /// `SO_REUSEPORT`: several processes may listen on one address.
    pub reuse_port: bool,
    /// `SO_REUSEADDR`: an address can be bound while connections of its previous owner are still closing.
    pub reuse_address: bool,
    pub tls: Tls,
    /// The source address for peer connections. With `None`, the OS chooses.
    pub local_address: Option<IpAddr>,
}

/// gRPC keepalive settings for client connections. All durations are non-zero.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Keepalive {
    /// The idle time after which the server pings the client.
    pub interval: Duration,
    /// How long to wait for the ping response before closing the connection.
    pub timeout: Duration,
    /// The minimum interval between pings from a client with an open request.
    pub client_interval: Duration,
    /// Whether that interval also applies to a client without one.
    pub permits_idle_pings: bool,
}

/// Thresholds for logging slow requests, and the metrics level.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Warnings {
    /// The threshold for applying a request or executing a read.
    pub apply: Duration,
    /// The threshold for a whole unary request.
    pub unary_request: Duration,
    /// Whether per-method request latency metrics are exported.
    pub extensive_metrics: bool,
}

/// Raft timing and election settings.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Raft {
    /// The heartbeat interval, which is one tick.
    pub heartbeat: Duration,
    /// The minimum election timeout.
    pub election: Duration,
    /// The election timeout in ticks, rounded down.
    pub election_ticks: u64,
    /// Whether a member runs a pre-vote before it campaigns.
    pub pre_vote: bool,
    /// Whether the first election timeout after a start is shortened.
    pub initial_election_tick_advance: bool,
    pub timeouts: PeerTimeouts,
}

/// How long a peer connection may stall before it is closed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PeerTimeouts {
    pub read: Duration,
    pub write: Duration,
}

impl PeerTimeouts {
    /// The default and the minimum. Lower values are raised to it, as in etcd.
    pub const MIN: Self = Self { read: Duration::from_secs(5), write: Duration::from_secs(5) };
}

/// Limits on clients and their requests.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Limits {
    /// Whether membership changes that risk quorum loss are rejected.
    pub strict_reconfig: bool,
    /// The maximum number of operations in a transaction.
    pub txn_ops_max: u64,
    /// The maximum request size in bytes.
    pub request_bytes_max: u64,
    /// The maximum number of concurrent streams per connection.
    pub streams_max: u32,
    /// The backend size in bytes at which writes are rejected. A negative value disables the quota.
    pub quota_bytes: i64,
    /// The memory budget, by consumer.
    pub memory: Shares,
    /// The memory available to the process, in bytes, if it is known.
    pub memory_limit: Option<usize>,
    /// Whether that limit is the system's, and not that of `--memory-limit`.
    pub is_memory_limit_detected: bool,
    pub keepalive: Keepalive,
    pub http_access: HttpAccess,
    /// Whether the gRPC JSON gateway is enabled.
    pub json_gateway: bool,
}

/// CORS origins and the host allowlist for HTTP requests. `*` in a list allows everything.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct HttpAccess {
    /// The allowed CORS origins (`--cors`).
    pub origins: Vec<String>,
    /// The allowed `Host` header values (`--host-whitelist`).
    pub hosts: Vec<String>,
}

/// A smaller quota would be overshot noticeably while a commit is deferred.
const DEFERRING_QUOTA_BYTES_MIN: i64 = 16 << 20;

impl Config {
    /// Whether a lightly loaded member may commit its store less often than the batch interval says. It must not if
    /// scripts copy the store through `member/snap/db`, because they expect a file as recent as etcd's.
    #[must_use]
    pub fn defers_commits(&self) -> bool {
        let has_small_quota = (0..DEFERRING_QUOTA_BYTES_MIN).contains(&self.limits.quota_bytes);
        !self.store.is_batch_interval_explicit && self.data.linking == Linking::Off && !has_small_quota
    }
}

/// Backend settings: write batching, compaction and defragmentation.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Store {
    /// The maximum time between commits.
    pub batch_interval: Duration,
    /// Whether the operator has chosen `batch_interval`. See [`Config::defers_commits`].
    pub is_batch_interval_explicit: bool,
    /// The maximum number of operations between commits.
    pub batch_ops_max: u64,
    /// The limit on applied data that is not yet durable. Has no flag.
    pub overlay_max: OverlayLimits,
    /// How much the driver applies before it yields to other work. Has no flag.
    pub apply_budget: ApplyBudget,
    /// The rate at which compaction deletes rows.
    pub compaction_pace: CompactionPace,
    /// Above this uncompressed size, a compaction skips its hash unless members compare it.
    pub hashed_bytes_max: u64,
    /// The chunk size for copying the store. Has no flag.
    pub copy_chunk: ChunkLimits,
    /// The auto-compaction retention; `None` keeps all history.
    pub retention: Option<Retention>,
    /// Defragment after startup if at least this many bytes can be reclaimed; `None` disables this.
    pub defragment_free_bytes: Option<u64>,
    pub reclaim: ReclaimConfig,
    /// The time between two scrubs of the store; `None` disables them and the comparison of members.
    pub scrub_interval: Option<Duration>,
    /// Whether the process's memory is locked into RAM.
    pub memory_lock: bool,
}

/// Watch settings.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Watch {
    /// The interval between progress notifications.
    pub progress_interval: Duration,
    /// Resource limits of the watch subsystem. Has no flag.
    pub limits: watch::Limits,
}

/// Server log settings.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Logging {
    /// The minimum severity that is logged.
    pub threshold: Severity,
    pub format: Format,
    /// Every line is written to all of these.
    pub outputs: Vec<Output>,
}

impl Default for Logging {
    /// The settings used before the configuration is read, or if reading it fails.
    fn default() -> Self {
        Self { threshold: Severity::Info, format: Format::Json, outputs: vec![Output::Stderr] }
    }
}

/// The action that the command line requests.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Request {
    /// Print the help and exit successfully.
    Help,
    /// Print the version and exit successfully.
    Version,
    /// Start a member.
    Start(Box<Config>),
}

/// The result of reading the configuration. `lines` must be logged whether or not it succeeded.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Outcome {
    /// Messages to log once the logger is set up.
    pub lines: Vec<Line>,
    /// The flags that were set, with secrets removed.
    pub settings: Vec<String>,
    /// The action to take, or the configuration error.
    pub result: Result<Request, Refused>,
}
