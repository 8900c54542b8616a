//! The table of all flags of etcd 3.7 and detcd: name, type, default, help, and whether the flag has an effect.
//!
//! Invariant: the table is complete, so a flag that is not in it is not an etcd flag. It drives the binary's behavior,
//! and a test checks docs/reference/compatibility.md against it.
//!
//! `no_effect` marks flags that are meaningless in detcd; setting one logs a warning. The environment variable's name
//! is derived from the flag's name. The config file key equals the flag's name unless the row overrides it.

use self::Group::{Auth, Backup, Clustering, Logging, Member, Other, Security, Tuning, Unsafe};
use self::Kind::{
    Bool, Duration, Gates, Ignored, Int, Int64, OneOf, Origins, SomeOf, Text, Texts, Uint, Uint32, Uint64, UniqueTexts,
    Urls,
};

/// A flag definition.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// The name, without dashes.
    pub name: &'static str,
    pub kind: Kind,
    /// The default, in command-line syntax.
    pub default: &'static str,
    pub support: Support,
    /// False for detcd's own flags, with which etcd 3.7 does not start.
    pub is_known_to_etcd: bool,
    /// Other values that are equivalent to the default.
    pub default_aliases: &'static [&'static str],
    /// The config file key, with dots between nesting levels. `None` if the flag cannot be set in a file.
    pub yaml: Option<&'static str>,
    /// The section of the help that lists the flag.
    pub group: Group,
    /// The help text; empty for a hidden flag.
    pub help: &'static str,
}

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kind {
    /// Any string.
    Text,
    /// A boolean. Without a value, it is true.
    Bool,
    /// Go's `uint`.
    Uint,
    /// Go's `uint64`.
    Uint64,
    /// Go's `uint32`.
    Uint32,
    /// Go's `int`.
    Int,
    /// Go's `int64`.
    Int64,
    /// Go's `time.Duration`.
    Duration,
    /// Comma-separated URLs.
    Urls,
    /// Comma-separated URLs, or `*`.
    Origins,
    /// Comma-separated strings, in the given order.
    Texts,
    /// Comma-separated strings, sorted and deduplicated.
    UniqueTexts,
    /// One of the given choices.
    OneOf(&'static [&'static str]),
    /// A comma-separated subset of the given choices.
    SomeOf(&'static [&'static str]),
    /// Comma-separated `name=bool` pairs. Repeating the flag adds to the earlier pairs.
    Gates,
    /// A legacy flag that is accepted and has no effect. Its value is optional.
    Ignored,
}

impl Kind {
    /// The type as the help and the manual name it.
    #[must_use]
    pub const fn value_name(self) -> &'static str {
        match self {
            Text | Ignored => "string",
            Bool => "true|false",
            Uint | Uint64 | Uint32 => "uint",
            Int | Int64 => "int",
            Duration => "duration",
            Urls | Origins => "urls",
            Texts | UniqueTexts | SomeOf(_) => "list",
            OneOf(_) => "choice",
            Gates => "name=bool,...",
        }
    }
}

/// Whether a flag has an effect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Support {
    Supported,
    /// Any value is accepted and has no effect, for the given reason. A value other than the default logs a warning.
    NoEffect(&'static str),
}

/// A section of the help.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Group {
    /// Settings of a single member.
    Member,
    /// Cluster bootstrap and discovery.
    Clustering,
    /// TLS and access control.
    Security,
    /// Authentication tokens and password hashing.
    Auth,
    Logging,
    /// Performance and observability.
    Tuning,
    /// Continuous backup.
    Backup,
    /// Flags that can lose data.
    Unsafe,
    Other,
}

impl Group {
    #[must_use]
    pub const fn title(self) -> &'static str {
        match self {
            Self::Member => "Member",
            Self::Clustering => "Clustering",
            Self::Security => "Security",
            Self::Auth => "Auth",
            Self::Logging => "Logging",
            Self::Tuning => "Tuning",
            Self::Backup => "Backup",
            Self::Unsafe => "Unsafe",
            Self::Other => "Other",
        }
    }
}

impl Flag {
    /// The environment variable that sets it.
    #[must_use]
    pub fn env_var(&self) -> String {
        format!("ETCD_{}", self.name.replace('-', "_").to_uppercase())
    }

    /// Whether the flag can be given without a value. It then takes a value only after `=`.
    #[must_use]
    pub const fn is_boolean(&self) -> bool {
        matches!(self.kind, Bool | Ignored)
    }

    /// Whether an empty string is a value and does not mean unset. That is true only of the cluster token: the cluster
    /// ID is derived from it and must match the one that etcd members compute.
    #[must_use]
    pub fn accepts_empty(&self) -> bool {
        self.name == "initial-cluster-token"
    }

    const fn with_default_aliases(mut self, default_aliases: &'static [&'static str]) -> Self {
        self.default_aliases = default_aliases;
        self
    }

    const fn yaml(mut self, key: &'static str) -> Self {
        self.yaml = Some(key);
        self
    }

    const fn no_yaml(mut self) -> Self {
        self.yaml = None;
        self
    }
}

/// The index of a flag in the table.
#[must_use]
pub fn position(name: &str) -> Option<usize> {
    FLAGS.iter().position(|flag| flag.name == name)
}

const fn supported(name: &'static str, kind: Kind, default: &'static str, group: Group, help: &'static str) -> Flag {
    Flag {
        name,
        kind,
        default,
        support: Support::Supported,
        is_known_to_etcd: true,
        default_aliases: &[],
        yaml: Some(name),
        group,
        help,
    }
}

/// A flag that only detcd has.
const fn own(name: &'static str, kind: Kind, default: &'static str, group: Group, help: &'static str) -> Flag {
    let mut flag = supported(name, kind, default, group, help);
    flag.is_known_to_etcd = false;
    flag
}

const fn no_effect(name: &'static str, kind: Kind, default: &'static str, group: Group, reason: &'static str) -> Flag {
    let mut flag = supported(name, kind, default, group, reason);
    flag.support = Support::NoEffect(reason);
    flag
}

const fn ignored(name: &'static str) -> Flag {
    supported(name, Ignored, "", Other, "").no_yaml()
}

/// All flags, in the same order as in etcd.
#[rustfmt::skip]
pub const FLAGS: &[Flag] = &[
    supported("data-dir", Text, "", Member, "path to the data directory; <name>.etcd in the working directory if unset"),
    supported("wal-dir", Text, "", Member, "path to a dedicated WAL directory; member/wal in the data directory if unset"),
    supported("listen-peer-urls", Urls, "http://localhost:2380", Member, "comma-separated URLs to listen on for peer traffic"),
    supported("listen-client-urls", Urls, "http://localhost:2379", Member, "comma-separated URLs to listen on for client gRPC and HTTP traffic; setting this flag requires --advertise-client-urls"),
    supported("listen-client-http-urls", Urls, "", Member, "comma-separated URLs to listen on for client HTTP traffic; if set, --listen-client-urls serves only gRPC"),
    supported("listen-metrics-urls", Urls, "", Member, "additional comma-separated URLs that serve only metrics and health endpoints; https URLs use the client TLS settings"),
    supported("max-snapshots", Uint, "5", Member, "maximum number of snapshot files to retain; 0 is unlimited (deprecated)"),
    supported("max-wals", Uint, "5", Member, "number of WAL segments to retain, at least 2; segments needed for recovery are never deleted; 0 is unlimited"),
    supported("name", Text, "default", Member, "human-readable name of this member; must match its entry in --initial-cluster"),
    supported("snapshot-count", Uint64, "10000", Member, "number of applied Raft entries that triggers a snapshot"),
    supported("heartbeat-interval", Uint, "100", Member, "interval between leader heartbeats, in milliseconds"),
    supported("election-timeout", Uint, "1000", Member, "minimum time without hearing from a leader before a member campaigns, in milliseconds; at least 5 times --heartbeat-interval, at most 50000"),
    supported("initial-election-tick-advance", Bool, "true", Member, "shorten the first election timeout after startup, once a quorum is connected"),
    supported("quota-backend-bytes", Int64, "0", Member, "database size in bytes at which the NOSPACE alarm is raised and writes are rejected; 0 means 2 GiB; a negative value disables the quota"),
    no_effect("backend-bbolt-freelist-type", Text, "", Member, "the storage engine has only one freelist type").with_default_aliases(&["map"]),
    supported("backend-batch-interval", Duration, "0s", Member, "maximum time before applied writes are committed to the backend; 0 means 100ms, or up to 3s under light load"),
    supported("backend-batch-limit", Int, "0", Member, "number of applied operations that triggers a backend commit; 0 means 10000"),
    supported("max-txn-ops", Uint, "128", Member, "maximum number of operations in a transaction"),
    supported("max-request-bytes", Uint, "1572864", Member, "maximum size of a client request in bytes; capped at 66000000"),
    supported("grpc-keepalive-min-time", Duration, "5s", Member, "minimum interval between a client's keepalive pings; clients that keep pinging more often are disconnected; 0 means 5m"),
    own("grpc-keepalive-permit-without-stream", Bool, "false", Member, "apply --grpc-keepalive-min-time also to clients without an open stream, which may otherwise ping only every 2h"),
    supported("grpc-keepalive-interval", Duration, "2h0m0s", Member, "idle time after which the server pings a client connection, at least 1s; 0 selects an interval of 2h and a timeout of 20s"),
    supported("grpc-keepalive-timeout", Duration, "20s", Member, "time to wait for a keepalive ping response before closing the client connection; 0 selects an interval of 2h and a timeout of 20s"),
    supported("socket-reuse-port", Bool, "false", Member, "set SO_REUSEPORT on listeners, so that several processes can bind the same port").yaml("socket-options.reuse-port"),
    supported("socket-reuse-address", Bool, "false", Member, "set SO_REUSEADDR on listeners, so that an address with connections in TIME_WAIT can be bound").yaml("socket-options.reuse-address"),
    supported("max-concurrent-streams", Uint32, "4294967295", Member, "maximum number of concurrent HTTP/2 streams per client connection"),
    supported("raft-read-timeout", Duration, "5s", Member, "close a peer connection if a read makes no progress for this long; values below 5s are raised to 5s").no_yaml(),
    supported("raft-write-timeout", Duration, "5s", Member, "close a peer connection if a write makes no progress for this long; values below 5s are raised to 5s").no_yaml(),
    supported("initial-advertise-peer-urls", Urls, "http://localhost:2380", Clustering, "comma-separated peer URLs at which the other members reach this member; used when it bootstraps or joins a cluster"),
    supported("advertise-client-urls", Urls, "http://localhost:2379", Clustering, "comma-separated client URLs that this member publishes in the member list"),
    supported("discovery-endpoints", UniqueTexts, "", Clustering, "comma-separated gRPC endpoints of a discovery service to bootstrap from, instead of --initial-cluster; requires --discovery-token").yaml("discovery-config.client.endpoints"),
    supported("discovery-token", Text, "", Clustering, "token under which the initial members register with the discovery service; also replaces --initial-cluster-token").yaml("discovery-config.token"),
    supported("discovery-dial-timeout", Duration, "2s", Clustering, "timeout for connecting to the discovery service; 0 means 20s").yaml("discovery-config.client.dial-timeout"),
    supported("discovery-request-timeout", Duration, "5s", Clustering, "timeout for each request to the discovery service; 0 disables it").yaml("discovery-config.client.request-timeout"),
    supported("discovery-keepalive-time", Duration, "2s", Clustering, "idle time before a keepalive ping is sent to the discovery service; 0 disables pings").yaml("discovery-config.client.keepalive-time"),
    supported("discovery-keepalive-timeout", Duration, "6s", Clustering, "time to wait for a keepalive ping response from the discovery service").yaml("discovery-config.client.keepalive-timeout"),
    supported("discovery-insecure-transport", Bool, "true", Clustering, "use plaintext for discovery endpoints without a scheme, unless another discovery TLS flag is set").yaml("discovery-config.client.secure.insecure-transport"),
    supported("discovery-insecure-skip-tls-verify", Bool, "false", Clustering, "connect to the discovery service without verifying its TLS certificate").yaml("discovery-config.client.secure.insecure-skip-tls-verify"),
    supported("discovery-cert", Text, "", Clustering, "path to the TLS client certificate for the discovery service; requires --discovery-key").yaml("discovery-config.client.secure.cert"),
    supported("discovery-key", Text, "", Clustering, "path to the private key for --discovery-cert").yaml("discovery-config.client.secure.key"),
    supported("discovery-cacert", Text, "", Clustering, "path to the CA bundle for verifying the discovery service; the system roots if unset").yaml("discovery-config.client.secure.cacert"),
    supported("discovery-user", Text, "", Clustering, "user name for authenticating to the discovery service; requires --discovery-password").yaml("discovery-config.client.auth.username"),
    supported("discovery-password", Text, "", Clustering, "password for --discovery-user").yaml("discovery-config.client.auth.password"),
    supported("discovery-srv", Text, "", Clustering, "DNS domain whose _etcd-server and _etcd-server-ssl SRV records list the initial members, instead of --initial-cluster"),
    supported("discovery-srv-name", Text, "", Clustering, "suffix for the SRV service names queried by --discovery-srv, as in _etcd-server-SUFFIX"),
    supported("initial-cluster", Text, "default=http://localhost:2380", Clustering, "members of the cluster to bootstrap or join, as comma-separated name=peer-URL pairs"),
    supported("initial-cluster-token", Text, "etcd-cluster", Clustering, "token from which the cluster and member IDs are derived at bootstrap; distinguishes clusters that use the same URLs"),
    supported("strict-reconfig-check", Bool, "true", Clustering, "reject membership changes that would cause quorum loss"),
    supported("pre-vote", Bool, "true", Clustering, "run a Raft pre-vote before campaigning, so that a rejoining member does not disrupt the leader"),
    supported("cert-file", Text, "", Security, "path to the TLS server certificate for client connections").yaml("client-transport-security.cert-file"),
    supported("key-file", Text, "", Security, "path to the private key for --cert-file").yaml("client-transport-security.key-file"),
    no_effect("client-cert-file", Text, "", Security, "the member never connects to its own client port").yaml("client-transport-security.client-cert-file"),
    no_effect("client-key-file", Text, "", Security, "the member never connects to its own client port").yaml("client-transport-security.client-key-file"),
    supported("client-cert-auth", Bool, "false", Security, "require TLS clients to present a certificate signed by a trusted CA; with authentication enabled, its common name is the user").yaml("client-transport-security.client-cert-auth"),
    supported("client-crl-file", Text, "", Security, "path to the certificate revocation list (CRL) for client certificates").no_yaml(),
    supported("client-cert-allowed-hostname", Texts, "", Security, "comma-separated host names; accept only client certificates that are valid for one of them").yaml("client-transport-security.allowed-hostname"),
    supported("trusted-ca-file", Text, "", Security, "path to the CA bundle for verifying client certificates; setting it makes client certificates mandatory").yaml("client-transport-security.trusted-ca-file"),
    supported("auto-tls", Bool, "false", Security, "generate a self-signed certificate for client connections, unless --cert-file and --key-file are set").yaml("client-transport-security.auto-tls"),
    supported("peer-cert-file", Text, "", Security, "path to the TLS certificate for peer connections").yaml("peer-transport-security.cert-file"),
    supported("peer-key-file", Text, "", Security, "path to the private key for --peer-cert-file").yaml("peer-transport-security.key-file"),
    supported("peer-client-cert-file", Text, "", Security, "path to the TLS client certificate for outgoing peer connections; --peer-cert-file if unset").yaml("peer-transport-security.client-cert-file"),
    supported("peer-client-key-file", Text, "", Security, "path to the private key for --peer-client-cert-file").yaml("peer-transport-security.client-key-file"),
    supported("peer-client-cert-auth", Bool, "false", Security, "require incoming TLS peer connections to present a certificate signed by a trusted CA").yaml("peer-transport-security.client-cert-auth"),
    supported("peer-trusted-ca-file", Text, "", Security, "path to the CA bundle for verifying peer certificates; setting it makes peer client certificates mandatory").yaml("peer-transport-security.trusted-ca-file"),
    supported("peer-auto-tls", Bool, "false", Security, "generate a self-signed certificate for peer connections, unless --peer-cert-file and --peer-key-file are set; peers are not verified").yaml("peer-transport-security.auto-tls"),
    supported("self-signed-cert-validity", Uint, "1", Security, "validity in years of the certificates generated by --auto-tls and --peer-auto-tls; 0 means 1").with_default_aliases(&["0"]),
    supported("peer-crl-file", Text, "", Security, "path to the certificate revocation list (CRL) for peer certificates").no_yaml(),
    supported("peer-cert-allowed-cn", Texts, "", Security, "comma-separated common names; accept only peer certificates with one of them; conflicts with --peer-cert-allowed-hostname").yaml("peer-transport-security.allowed-cn"),
    supported("peer-cert-allowed-hostname", Texts, "", Security, "comma-separated host names; accept only peer certificates that are valid for one of them; conflicts with --peer-cert-allowed-cn").yaml("peer-transport-security.allowed-hostname"),
    supported("cipher-suites", Texts, "", Security, "comma-separated TLS 1.2 cipher suites for client and peer connections; all supported suites if unset; weak suites are ignored with a warning"),
    supported("peer-skip-client-san-verification", Bool, "false", Security, "do not check an incoming peer's address against the SANs in its certificate").yaml("peer-transport-security.skip-client-san-verification"),
    supported("tls-min-version", Text, "TLS1.2", Security, "minimum TLS version for client and peer connections: TLS1.2 or TLS1.3"),
    supported("tls-max-version", Text, "", Security, "maximum TLS version for client and peer connections: TLS1.2 or TLS1.3; TLS1.3 if unset"),
    supported("cors", Origins, "*", Security, "comma-separated origins (scheme://host:port) that CORS allows for client HTTP requests; * allows all"),
    supported("host-whitelist", UniqueTexts, "*", Security, "comma-separated host names accepted in the Host header of plaintext client HTTP requests, to prevent DNS rebinding; * allows all"),
    supported("logger", Text, "zap", Logging, "logger whose output format is used; only zap is accepted"),
    supported("log-outputs", UniqueTexts, "default", Logging, "comma-separated log destinations: stderr, stdout, systemd/journal or file paths; default means stderr and cannot be combined with others"),
    supported("log-level", Text, "info", Logging, "minimum level that is logged: debug, info, warn, error, panic or fatal"),
    supported("log-format", Text, "json", Logging, "format of log lines: json or console"),
    supported("enable-log-rotation", Bool, "false", Logging, "rotate the log file when it reaches its size limit; requires a single file path in --log-outputs, or a file in --audit-log-outputs"),
    supported("log-rotation-config-json", Text, "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}", Logging, "log rotation settings: maxsize is the file size limit in MiB (0 means 100); maxage (days) and maxbackups (count) limit the rotated files that are kept (0 is unlimited); compress gzips them; localtime has no effect"),
    own("audit-log-outputs", UniqueTexts, "", Logging, "comma-separated destinations for a JSON line per write and administrative change: stderr, stdout, systemd/journal or file paths; --enable-log-rotation applies"),
    own("audit-log-exclude-prefixes", UniqueTexts, "", Logging, "comma-separated key prefixes whose writes the audit log leaves out"),
    supported("auto-compaction-retention", Text, "0", Tuning, "history that auto-compaction retains: hours or a duration such as 30m in periodic mode, a number of revisions in revision mode; 0 disables auto-compaction"),
    supported("auto-compaction-mode", Text, "periodic", Tuning, "how --auto-compaction-retention is interpreted: periodic (by age) or revision (by revision count)"),
    no_effect("enable-pprof", Bool, "false", Tuning, "there is no Go runtime to profile, and /debug/pprof/ only reports that; use perf instead"),
    supported("metrics", Text, "basic", Tuning, "level of detail of metrics: basic, or extensive to add a latency histogram for each gRPC method"),
    supported("enable-distributed-tracing", Bool, "false", Tuning, "export request spans to the OpenTelemetry collector at --distributed-tracing-address"),
    supported("distributed-tracing-address", Text, "localhost:4317", Tuning, "OTLP/gRPC address of the OpenTelemetry collector; plaintext unless it starts with https://"),
    supported("distributed-tracing-service-name", Text, "etcd", Tuning, "service.name attribute of exported spans"),
    supported("distributed-tracing-instance-id", Text, "", Tuning, "service.instance.id attribute of exported spans"),
    supported("distributed-tracing-sampling-rate", Int, "0", Tuning, "number of requests per million to trace (0 to 1000000), in addition to those that their clients sample"),
    supported("auth-token", Text, "simple", Auth, "type of auth tokens: simple, or jwt with comma-separated options (sign-method, priv-key, pub-key, ttl), as in jwt,sign-method=RS256,priv-key=key.pem"),
    supported("bcrypt-cost", Uint, "10", Auth, "bcrypt cost for hashing new passwords, from 4 to 31; other values fall back to 10 with a warning"),
    supported("auth-token-ttl", Uint, "300", Auth, "time in seconds after which an unused simple token expires; 0 means 300; JWTs use the ttl option of --auth-token instead"),
    own("initial-root-password-file", Text, "", Auth, "if authentication is disabled at startup, give the user root the password in this file and enable authentication before serving clients"),
    supported("enable-grpc-gateway", Bool, "true", Tuning, "serve the gRPC API as JSON over HTTP under /v3/"),
    supported("corrupt-check-time", Duration, "0s", Tuning, "interval at which the leader compares all members' KV hashes and raises the CORRUPT alarm on a mismatch; 0 disables the check"),
    supported("compact-hash-check-time", Duration, "1m0s", Tuning, "interval at which the leader compares all members' compaction hashes; applies only with the CompactHashCheck feature gate"),
    supported("compaction-batch-limit", Int, "0", Tuning, "maximum number of revisions processed in one compaction batch; 0 means 1000"),
    supported("compaction-sleep-interval", Duration, "0s", Tuning, "pause between compaction batches; 0 means 10ms"),
    supported("watch-progress-notify-interval", Duration, "0s", Tuning, "interval between progress notifications to watchers that request them; 0 means 10m; values below 100ms are raised to 100ms"),
    no_effect("downgrade-check-time", Duration, "5s", Tuning, "a downgrade completes when no 3.7 member is left, so only an older member can detect that"),
    supported("warning-apply-duration", Duration, "100ms", Tuning, "log a warning if applying a request or executing a read takes longer than this"),
    supported("warning-unary-request-duration", Duration, "300ms", Tuning, "log a warning if a unary request takes longer than this; 0 means 300ms"),
    own("memory-budget", Text, "", Tuning, "memory limit for requests, responses, watches, peer messages, uncommitted writes and the Raft log, such as 4GiB; at least 64MiB; if unset or 0, half of --memory-limit"),
    own("memory-limit", Text, "", Tuning, "memory available to the process, such as 8GiB; near it, new keys, leases, watchers and connections are refused; if unset or 0, the cgroup limit or the machine's memory, whichever is lower"),
    own("store-scrub-interval", Duration, "24h0m0s", Tuning, "time between background passes that verify every checksum in the store, and between full comparisons of the members' data; 0 disables the passes and all default comparisons"),
    own("strict", Bool, "false", Other, "fail startup instead of warning about an expired certificate, --max-request-bytes above its cap, a negative backend batch setting, a feature gate without effect, or incomplete discovery credentials"),
    supported("memory-mlock", Bool, "false", Tuning, "lock the pages that the process has touched into RAM with mlockall, so that they are never swapped out; needs an unlimited RLIMIT_MEMLOCK"),
    supported("bootstrap-defrag-threshold-megabytes", Uint, "0", Tuning, "defragment the database after startup if that reclaims at least this many MiB; 0 disables this"),
    own("auto-defrag-delay", Duration, "15m0s", Tuning, "defragment online, one member at a time, once half of the store and at least 32MiB have stayed free for this long; 0 disables this"),
    own("quota-auto-recover", Bool, "false", Tuning, "from 90% of --quota-backend-bytes, compact old history regardless of the retention, defragment, and disarm the NOSPACE alarm"),
    own("disable-policies", UniqueTexts, "", Tuning, "comma-separated automatic policies to turn off, or all: load-shedding, client-diversion, leader-handover, fast-failover, maintenance-pacing, watch-priority; the variable DETCD_DISABLE_POLICIES adds to the list, and etcd ignores it"),
    supported("max-learners", Int, "1", Tuning, "maximum number of learners in the cluster; must be the same on all members"),
    supported("snapshot-catchup-entries", Uint64, "5000", Tuning, "number of applied Raft entries kept in memory so that slow followers can catch up; 0 means 5000"),
    own("auto-cluster", Text, "", Clustering, "bootstrap, join, replace and remove members automatically; lists all possible members in order, as NAME=PEER_URL,... or as one NAME=PEER_URL in which {n} stands for 0 to 8"),
    own("auto-cluster-size", Uint, "0", Clustering, "desired number of members; the cluster consists of the first ones in --auto-cluster"),
    own("auto-cluster-size-file", Text, "", Clustering, "file with the desired number of members, instead of --auto-cluster-size; a change needs no restart"),
    own("auto-cluster-secret-file", Text, "", Clustering, "file with a secret of at least 16 bytes that all members of --auto-cluster share; required without peer mTLS"),
    own("auto-cluster-recovery-file", Text, "", Clustering, "file that fences old members and forces a survivor after quorum loss; it need not exist, and a change needs no restart"),
    own("auto-cluster-initial-snapshot", Text, "", Clustering, "etcd snapshot, as a path or bucket URL, that a new cluster starts from instead of starting empty; needs detcdutl beside detcd"),
    own("auto-promote-learners", Bool, "false", Clustering, "while this member leads, promote every learner that has caught up"),
    own("backup-url", Text, "", Backup, "back up continuously to s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///DIRECTORY; set the same backup flags on all members"),
    own("backup-interval", Duration, "5s", Backup, "time between uploads of committed changes"),
    own("backup-snapshot-interval", Duration, "6h0m0s", Backup, "longest time between full snapshots in the backup"),
    own("backup-retention", Duration, "72h0m0s", Backup, "how far back the backup keeps restore points; 0 is unlimited"),
    own("backup-retention-count", Uint, "0", Backup, "maximum number of full snapshots in the backup, regardless of their age; 0 is unlimited"),
    own("backup-recipients", Text, "", Backup, "comma-separated age public keys to encrypt the backup to"),
    supported("unsafe-no-fsync", Bool, "false", Unsafe, "disable fsync; a machine crash or power failure can lose acknowledged writes"),
    supported("force-new-cluster", Bool, "false", Unsafe, "force a new single-member cluster from this member's data, removing all other members"),
    supported("feature-gates", Gates, "", Tuning, "comma-separated Name=true|false pairs; off by default: CompactHashCheck, InitialCorruptCheck, PriorityRequest, SetMemberLocalAddr, StopGRPCServiceOnDefrag (AllAlpha sets them all); accepted without effect, because the behavior is always on: FastLeaseKeepAlive, LeaseCheckpoint, LeaseCheckpointPersist, TxnModeWriteWithSharedBuffer"),
    supported("config-file", Text, "", Other, "path to a YAML configuration file; if set, all other flags and ETCD_* environment variables are ignored").no_yaml(),
    supported("discovery-fallback", OneOf(&["exit", "proxy"]), "exit", Clustering, "action when discovery fails; only exit is supported").no_yaml(),
    supported("initial-cluster-state", OneOf(&["new", "existing"]), "new", Clustering, "new to bootstrap a cluster, or existing to join a running one after 'member add'"),
    supported("v2-deprecation", SomeOf(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), "write-only", Other, "has no effect (deprecated)"),
    supported("version", Bool, "false", Other, "print the version and exit").no_yaml(),
    ignored("cluster-active-size"),
    ignored("cluster-remove-delay"),
    ignored("cluster-sync-interval"),
    ignored("config"),
    ignored("force"),
    ignored("max-result-buffer"),
    ignored("max-retry-attempts"),
    ignored("peer-heartbeat-interval"),
    ignored("peer-election-timeout"),
    ignored("retry-interval"),
    ignored("snapshot"),
    ignored("v"),
    ignored("vv"),
    ignored("test.coverprofile"),
    ignored("test.outputdir"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_names_and_file_keys_are_unique() {
        let mut names: Vec<&str> = FLAGS.iter().map(|flag| flag.name).collect();
        let mut keys: Vec<&str> = FLAGS.iter().filter_map(|flag| flag.yaml).collect();
        assert_eq!((names.len(), keys.len()), (152, 130));
        names.sort_unstable();
        keys.sort_unstable();
        assert!(names.windows(2).all(|pair| pair[0] != pair[1]));
        assert!(keys.windows(2).all(|pair| pair[0] != pair[1]));
        let flag = |name: &str| &FLAGS[position(name).expect("listed")];
        assert_eq!(flag("listen-client-urls").env_var(), "ETCD_LISTEN_CLIENT_URLS");
        assert_eq!(flag("peer-auto-tls").yaml, Some("peer-transport-security.auto-tls"));
        assert_eq!(flag("client-crl-file").yaml, None);
        assert_eq!(flag("name").default, "default");
        assert!(flag("force").is_boolean() && flag("pre-vote").is_boolean() && !flag("name").is_boolean());
        assert!(FLAGS.iter().all(|flag| flag.help.is_empty() == (flag.kind == Ignored)));
    }
}
