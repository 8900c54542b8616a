//! Errors that prevent a member from starting, with etcd's message where etcd has one and a hint for the operator.
//!
//! Invariant: these are expected outcomes of startup checks. Nothing has been written to the data directory when one is
//! returned.

use detcd_core::ids::MemberId;

use super::data_dir::NO_DIRECTORY;
use super::url::UrlFault;
use crate::fault::Obstacle;

/// The reason why a member refuses to start.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum StartRefusal {
    /// etcd does not support this machine's architecture.
    #[error("Refusing to run etcd on unsupported architecture since ETCD_UNSUPPORTED_ARCH is not set")]
    Architecture {
        /// The architecture as Go names it (`GOARCH`).
        arch: String,
    },
    /// The file descriptor limit is too low to serve clients.
    #[error("file descriptor limit of etcd process is too low; please set higher")]
    FdLimit {
        limit: u64,
    },
    /// The data directory contains both `member` and `proxy`.
    #[error("invalid datadir; both member and proxy directories exist")]
    MemberAndProxy,
    /// The data directory belonged to an etcd v2 proxy.
    #[error("v2 http proxy has already been deprecated in 3.6")]
    Proxy,
    /// The path is a `member` directory instead of its parent.
    #[error("data directory looks like the inside of a member: it holds {}", .names.join(", "))]
    InsideMember {
        /// The directory entries that identify it as one.
        names: Vec<String>,
    },
    /// etcd's database exists, but no WAL.
    #[error("data directory holds a store of etcd (member/snap/db) but no log")]
    EtcdStoreWithoutLog,
    /// Both detcd's store and etcd's database exist.
    #[error("data directory holds two stores: member/lmdb of detcd and member/snap/db of etcd")]
    TwoStores,
    /// There is one WAL next to etcd's database and another in `--wal-dir`.
    #[error("data directory holds a log of its own (member/wal), and --wal-dir names another log")]
    TwoLogs,
    /// The WAL is in the data directory, but `--wal-dir` points to a directory without one.
    #[error("data directory holds its log in member/wal, but --wal-dir names another place, where there is none")]
    LogInside,
    /// detcd's store exists, but no WAL.
    #[error("data directory holds a store (member/lmdb) but no log")]
    StoreWithoutLog,
    /// A restore was killed or is still running.
    #[error("data directory holds a restore that is not finished (member.restoring)")]
    RestoreUnfinished,
    /// A path in the data directory has an unexpected type or content.
    #[error("data directory is damaged: {path}: {cause}")]
    Damaged {
        path: String,
        cause: String,
    },
    /// The operating system denies access to the data directory or to a path in it.
    #[error("cannot access data directory: {path}: {cause}")]
    Barred {
        path: String,
        /// The operating system's error message.
        cause: String,
        /// The category of the error, if it is a known one.
        obstacle: Option<Obstacle>,
    },
    /// Another process is using the data directory.
    #[error("data directory is in use by another process: {path} is locked")]
    Locked {
        /// The locked file.
        path: String,
    },
    /// `--initial-cluster` does not parse.
    #[error("error setting up initial cluster: {0}")]
    InitialCluster(#[from] UrlFault),
    /// `--initial-cluster` does not list this member.
    #[error("couldn't find local name {name:?} in the initial cluster configuration")]
    NoLocalName {
        /// `--name`.
        name: String,
    },
    /// `--initial-cluster` and `--initial-advertise-peer-urls` contradict each other.
    #[error("{text}")]
    AdvertiseMismatch {
        /// etcd's error message.
        text: String,
    },
    /// `--initial-cluster` contains a duplicate URL.
    #[error("initial cluster {cluster} has duplicate url")]
    DuplicateUrl {
        /// The initial cluster, sorted.
        cluster: String,
    },
    /// The member is to join a cluster, but there is no other member to contact.
    #[error("cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs")]
    NobodyToJoin,
    /// The cluster has already seen this member start.
    #[error("member {member} has already been bootstrapped")]
    AlreadyBootstrapped {
        member: MemberId,
    },
    /// The running cluster's membership does not match `--initial-cluster`.
    #[error("error validating peerURLs: {cause}")]
    JoinMismatch {
        cause: String,
    },
    /// The member was permanently removed from its cluster.
    #[error(
        "the member has been permanently removed from the cluster; the data-dir used by this member must be removed"
    )]
    Removed,
    /// The cluster has more learners than `--max-learners` allows.
    #[error("membership: too many learner members in cluster")]
    TooManyLearners,
    /// An etcd feature that detcd does not support yet.
    #[error("{what} is not built yet in detcd")]
    NotBuilt {
        /// The requested operation.
        what: String,
        /// The value of the `reason` metric label.
        reason: &'static str,
    },
}

impl StartRefusal {
    /// The `reason` label of `etcd_bootstrap_errors_total`. The set of values is fixed, to bound its cardinality.
    #[must_use]
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Architecture { .. } => "unsupported_arch",
            Self::FdLimit { .. } => "fd_limit",
            Self::MemberAndProxy | Self::Proxy => "proxy_dir",
            Self::InsideMember { .. } => "wrong_dir",
            Self::EtcdStoreWithoutLog => "etcd_dir",
            Self::TwoLogs | Self::LogInside => "wal_dir",
            Self::TwoStores | Self::StoreWithoutLog | Self::RestoreUnfinished | Self::Damaged { .. } => "damaged_dir",
            Self::Barred { .. } => "not_writable",
            Self::Locked { .. } => "locked",
            Self::InitialCluster(_) | Self::NoLocalName { .. } | Self::DuplicateUrl { .. } => "initial_cluster",
            Self::AdvertiseMismatch { .. } => "advertise_urls",
            Self::NobodyToJoin | Self::JoinMismatch { .. } => "join",
            Self::AlreadyBootstrapped { .. } => "already_bootstrapped",
            Self::Removed => "removed",
            Self::TooManyLearners => "too_many_learners",
            Self::NotBuilt { reason, .. } => reason,
        }
    }

    /// The `hint` field of the log message. Empty if the error message is sufficient.
    #[must_use]
    pub fn hint(&self) -> String {
        match self {
            Self::Architecture { arch } => {
                format!("set ETCD_UNSUPPORTED_ARCH={arch} to run on {arch} at your own risk")
            }
            Self::FdLimit { limit } => format!("the limit is {limit}; raise it with ulimit -n or LimitNOFILE="),
            Self::MemberAndProxy => "keep the directory that belongs to this member and move the other one away".to_owned(),
            Self::Proxy => "choose another --data-dir: this one belonged to a proxy of etcd's v2 API".to_owned(),
            Self::InsideMember { .. } => "set --data-dir to the directory that contains 'member'".to_owned(),
            Self::EtcdStoreWithoutLog => {
                "was etcd started with --wal-dir? Give the same one; this directory is left untouched".to_owned()
            }
            Self::TwoStores => {
                "member/snap/db is not a database that etcd left on this WAL; move it away, or restore it with detcdutl snapshot restore".to_owned()
            }
            Self::TwoLogs => {
                "if a server has run with --wal-dir since the directory was restored or exported, move member/wal away. Otherwise the log in --wal-dir is out of date: move that one away, and move the files of member/wal to --wal-dir, or start without --wal-dir".to_owned()
            }
            Self::LogInside => "start without --wal-dir, or move the files of member/wal there first".to_owned(),
            Self::StoreWithoutLog => {
                "was this member started with --wal-dir before? Give the same one; a store without its log is not started".to_owned()
            }
            Self::RestoreUnfinished => {
                "wait for detcdutl snapshot restore, or run it again; to start without the backup, delete member.restoring".to_owned()
            }
            Self::Damaged { cause, .. } if cause == NO_DIRECTORY => {
                "something else lies where a directory belongs: move it away, or name another path".to_owned()
            }
            Self::Damaged { .. } => "nothing was changed; see what lies at this path, and whether the disk fails (dmesg)".to_owned(),
            Self::Barred { obstacle: Some(obstacle), .. } => obstacle.hint().to_owned(),
            Self::Barred { obstacle: None, .. } => "nothing was changed; see what lies at this path, and whether the disk fails (dmesg)".to_owned(),
            Self::Locked { .. } => "is another detcd running with the same --data-dir?".to_owned(),
            Self::InitialCluster(_) => "--initial-cluster is a list of name=http://host:port".to_owned(),
            Self::NoLocalName { .. } => "--name must be one of the names in --initial-cluster".to_owned(),
            Self::AdvertiseMismatch { .. } => {
                "the URLs given for this member in --initial-cluster and in --initial-advertise-peer-urls must be the same".to_owned()
            }
            Self::DuplicateUrl { .. } => "each peer URL may belong to one member only".to_owned(),
            Self::NobodyToJoin => "--initial-cluster must also name the members that run".to_owned(),
            Self::AlreadyBootstrapped { .. } => {
                "this member has lost its data directory: remove it from the cluster and add it anew, with --initial-cluster-state=existing".to_owned()
            }
            Self::JoinMismatch { .. } => "--initial-cluster must name exactly the members that 'member list' shows, this one among them".to_owned(),
            Self::Removed => "a removed member cannot come back: add a new one, with an empty data directory".to_owned(),
            Self::TooManyLearners => "--max-learners must be the same for all members".to_owned(),
            Self::NotBuilt { .. } => String::new(),
        }
    }

    /// The process exit code. Always 1, as in etcd.
    #[must_use]
    pub const fn exit_code(&self) -> u8 {
        1
    }
}
