//! The configuration: complete, checked, and the same whichever source it came from.
//!
//! Invariant: a [`Config`] that exists has passed every check that can be made without touching the disk, and has no field that
//! still means "the default, to be found later". Reading it has no effects: warnings are returned as lines, errors as values.
//!
//! Reading order: this file, [`mod@read`] (from sources to a value), [`validate`] (etcd's rules and texts), [`logging`] (those of the log), [`tls`] (those of certificates), [`discovery`], [`features`] (feature gates), [`build`] (values into this
//! shape, and what is refused because it is not offered), [`refused`] (errors and how they end).

pub mod build;
pub mod discovery;
pub mod features;
pub mod fuzz;
pub mod logging;
mod memory;
pub mod read;
pub mod refused;
mod strict;
pub mod tls;
mod tokens;
pub mod validate;

use std::net::IpAddr;
use std::time::Duration;

use detcd_core::memory::Shares;
use detcd_core::mvcc::auto_compact::Retention;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::options::StartOptions;
use detcd_io::boot::url::Url;
use detcd_io::store::online_copy::Chunk;
use detcd_io::store::overlay::OverlayMax;
use detcd_io::workers::apply::ApplyBudget;
use detcd_io::workers::compact::CompactionPace;

use crate::auth::authenticator::TokenKind;
use crate::log::{Format, Line, Output, Severity};
use crate::watch;
pub use features::Features;
pub use read::{read, read_bytes};
pub use refused::Refused;
pub use tls::Tls;

/// Everything a start needs to know from its operator.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Config {
    /// Which member of which cluster.
    pub asked: StartOptions,
    /// Directories and what is kept in them.
    pub data: Data,
    /// Addresses.
    pub urls: Urls,
    /// How sockets are set up.
    pub sockets: Sockets,
    /// Time and votes.
    pub raft: Raft,
    /// What a client may ask for.
    pub limits: Limits,
    /// How the store gathers writes.
    pub store: Store,
    /// How watchers are served.
    pub watch: Watch,
    /// Log lines.
    pub logging: Logging,
    /// What takes long enough to be told.
    pub warnings: Warnings,
    /// How clients are known.
    pub auth: Auth,
    /// What was switched on.
    pub features: Features,
}

/// Directories and what is kept in them.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Data {
    /// The data directory and the log's.
    pub places: MemberPaths,
    /// Whether a graceful shutdown leaves a database that etcd opens in place.
    pub exports_on_stop: bool,
    /// Committed entries between two snapshot files.
    pub snapshot_entries: u64,
    /// Entries kept in memory for slow members.
    pub catch_up_entries: u64,
    /// Log segments kept; 0 for all.
    pub wals_max: u64,
    /// Snapshot files kept; 0 for all.
    pub snapshots_max: u64,
    /// Whether writes are never flushed to the disk: a crash of the machine loses some that were acknowledged.
    pub unsafe_no_fsync: bool,
}

/// Addresses. Every list is sorted and has each URL once.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Urls {
    /// Where members are served.
    pub listen_peer: Vec<Url>,
    /// Where clients are served.
    pub listen_client: Vec<Url>,
    /// Where they get HTTP, if anywhere apart from gRPC.
    pub listen_client_http: Vec<Url>,
    /// Where only metrics and health are served.
    pub listen_metrics: Vec<Url>,
    /// What members are told.
    pub advertise_peer: Vec<Url>,
    /// What clients are told.
    pub advertise_client: Vec<Url>,
    /// Where the other founders are found, if they were not listed.
    pub discovery: Option<discovery::Discovery>,
}

/// How sockets are set up.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Sockets {
    /// `SO_REUSEPORT`: several processes may listen on one address.
    pub reuse_port: bool,
    /// `SO_REUSEADDR`: an address may be taken while connections of its last owner are still ending.
    pub reuse_address: bool,
    /// Certificates, and who may connect.
    pub tls: Tls,
    /// From where other members are called; `None`: as the system chooses.
    pub local_address: Option<IpAddr>,
}

/// When a client's connection is pinged, when it is given up, and how often the client may ping. None is ever zero.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Keepalive {
    /// The time without a word from the client before a ping.
    pub interval: Duration,
    /// The time that the answer to a ping may take.
    pub timeout: Duration,
    /// The least time between two pings of a client that has a request open.
    pub client_interval: Duration,
}

/// What takes longer than this is told in the log.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Warnings {
    /// Applying a request, or reading for one.
    pub apply: Duration,
    /// A whole request with one answer.
    pub unary_request: Duration,
    /// Whether metrics tell how long requests of each method take.
    pub extensive_metrics: bool,
}

/// How clients are known while authentication is on.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Auth {
    /// What kind of tokens they get.
    pub tokens: TokenKind,
    /// How long a simple token lives that nobody uses.
    pub token_ttl: Duration,
    /// Hashing a password takes two to the power of this steps.
    pub bcrypt_cost: u32,
}

/// Time and votes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Raft {
    /// Between two heartbeats: one tick.
    pub heartbeat: Duration,
    /// The shortest wait for a leader.
    pub election: Duration,
    /// The same in ticks, rounded down.
    pub election_ticks: u64,
    /// Whether a member asks before it stands for election.
    pub pre_vote: bool,
    /// Whether the first wait for a leader after a start is shortened.
    pub initial_election_tick_advance: bool,
    /// When a connection between members is given up.
    pub timeouts: PeerTimeouts,
}

/// How long a connection between members may stand still.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PeerTimeouts {
    /// While something is to arrive.
    pub read: Duration,
    /// While something is to leave.
    pub write: Duration,
}

impl PeerTimeouts {
    /// The default. Less is raised to it, as in etcd.
    pub const LEAST: Self = Self { read: Duration::from_secs(5), write: Duration::from_secs(5) };
}

/// What a client may ask for.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Limits {
    /// Whether changes of the membership that endanger the majority are refused.
    pub strict_reconfig: bool,
    /// Operations of one transaction.
    pub txn_ops_max: u64,
    /// Bytes of one request.
    pub request_bytes_max: u64,
    /// Streams of one connection.
    pub streams_max: u32,
    /// Bytes of the store at which writes stop; below zero: never.
    pub quota_bytes: i64,
    /// The memory budget, by consumer.
    pub memory: Shares,
    /// When it is pinged.
    pub keepalive: Keepalive,
    /// Which pages in browsers may ask for anything.
    pub browsers: Browsers,
    /// Whether it may ask in JSON.
    pub json_gateway: bool,
}

/// Pages in browsers that may use HTTP. `*` in a list means all.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Browsers {
    /// Where they come from.
    pub origins: Vec<String>,
    /// The hosts for which they ask.
    pub hosts: Vec<String>,
}

/// How the store gathers writes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Store {
    /// The longest time between two commits.
    pub batch_interval: Duration,
    /// The most operations between two commits.
    pub batch_ops_max: u64,
    /// What may be applied and not yet durable; no flag sets it.
    pub overlay_max: OverlayMax,
    /// What is applied between two looks at everything else; no flag sets it.
    pub apply_turn: ApplyBudget,
    /// How fast compactions remove rows.
    pub sweeps: CompactionPace,
    /// How much of it is copied at once; no flag sets it.
    pub copy_chunk: Chunk,
    /// How much history is kept; `None` for all of it.
    pub retention: Option<Retention>,
    /// The free space at which the store is defragmented after a start; `None` for never.
    pub defragment_free_bytes: Option<u64>,
    /// Whether the process is kept in memory.
    pub memory_lock: bool,
}

/// How watchers are served.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Watch {
    /// The time between two reports of progress.
    pub progress_interval: Duration,
    /// What all of it may use; no flag sets it.
    pub limits: watch::Limits,
}

/// Log lines.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Logging {
    /// What matters less is not written.
    pub threshold: Severity,
    /// How a line looks.
    pub format: Format,
    /// Where lines go: to all of these.
    pub outputs: Vec<Output>,
}

impl Default for Logging {
    /// The log of a start that has not read its configuration yet, or never will.
    fn default() -> Self {
        Self { threshold: Severity::Info, format: Format::Json, outputs: vec![Output::Stderr] }
    }
}

/// What a command line comes down to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Request {
    /// Print the help and end well.
    Help,
    /// Print the version and end well.
    Version,
    /// Start a member.
    Start(Box<Config>),
}

/// What reading the configuration came to. The lines are to be logged in either case.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Outcome {
    /// What to log once there is a log.
    pub lines: Vec<Line>,
    /// The flags that were set for a start, without secrets.
    pub settings: Vec<String>,
    /// What to do, or why nothing is done.
    pub result: Result<Request, Refused>,
}
