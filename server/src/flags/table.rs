//! The table of all flags of etcd 3.7 and detcd: name, type, default, help, and whether the flag has an effect.
//!
//! Invariant: the table is complete, so a flag that is not in it is not an etcd flag. It drives the binary's behavior,
//! and a test checks docs/compatibility.md against it.
//!
//! `no_effect` marks flags that are meaningless in detcd; setting one logs a warning. The environment variable's name
//! is derived from the flag's name. The config file key equals the flag's name unless the row overrides it.

use self::Group::{Auth, Clustering, Logging, Member, Other, Security, Tuning, Unsafe};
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
    /// Other values that are equivalent to the default.
    pub also: &'static [&'static str],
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

/// Whether a flag has an effect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Support {
    Built,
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
            Self::Unsafe => "Unsafe",
            Self::Other => "Other",
        }
    }
}

impl Flag {
    /// The environment variable that sets it.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("ETCD_{}", self.name.replace('-', "_").to_uppercase())
    }

    /// Whether the flag can be given without a value. It then takes a value only after `=`.
    #[must_use]
    pub const fn is_switch(&self) -> bool {
        matches!(self.kind, Bool | Ignored)
    }

    /// Whether an empty string is a value and does not mean unset. That is true only of the cluster token: the cluster
    /// ID is derived from it and must match the one that etcd members compute.
    #[must_use]
    pub fn takes_empty(&self) -> bool {
        self.name == "initial-cluster-token"
    }

    const fn also(mut self, also: &'static [&'static str]) -> Self {
        self.also = also;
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

const fn built(name: &'static str, kind: Kind, default: &'static str, group: Group, help: &'static str) -> Flag {
    Flag { name, kind, default, support: Support::Built, also: &[], yaml: Some(name), group, help }
}

const fn no_effect(name: &'static str, kind: Kind, default: &'static str, group: Group, why: &'static str) -> Flag {
    let mut flag = built(name, kind, default, group, why);
    flag.support = Support::NoEffect(why);
    flag
}

const fn ignored(name: &'static str) -> Flag {
    built(name, Ignored, "", Other, "").no_yaml()
}

/// All flags, in the same order as in etcd.
#[rustfmt::skip]
pub const FLAGS: &[Flag] = &[
    built("data-dir", Text, "", Member, "where the member keeps its data; <name>.etcd if empty"),
    built("wal-dir", Text, "", Member, "where the log lies; inside the data directory if empty"),
    built("listen-peer-urls", Urls, "http://localhost:2380", Member, "addresses that take other members"),
    built("listen-client-urls", Urls, "http://localhost:2379", Member, "addresses that take clients, gRPC and HTTP"),
    built("listen-client-http-urls", Urls, "", Member, "addresses that take HTTP; then --listen-client-urls takes gRPC only"),
    built("listen-metrics-urls", Urls, "", Member, "addresses that serve only metrics and health"),
    built("max-snapshots", Uint, "5", Member, "how many snapshot files are kept, 0 for all (deprecated)"),
    built("max-wals", Uint, "5", Member, "how many log segments are kept, 0 for all"),
    built("name", Text, "default", Member, "this member's name"),
    built("snapshot-count", Uint64, "10000", Member, "committed entries between two snapshot files"),
    built("heartbeat-interval", Uint, "100", Member, "milliseconds between two heartbeats of a leader"),
    built("election-timeout", Uint, "1000", Member, "milliseconds without a leader before an election"),
    built("initial-election-tick-advance", Bool, "true", Member, "shorten the first wait for a leader after a start"),
    built("quota-backend-bytes", Int64, "0", Member, "size of the store at which writes stop; 0 means 2 GiB, a negative one never"),
    no_effect("backend-bbolt-freelist-type", Text, "", Member, "the embedded store has one kind of free list").also(&["map"]),
    built("backend-batch-interval", Duration, "0s", Member, "longest time between two commits of the store; 0 means 100ms"),
    built("backend-batch-limit", Int, "0", Member, "most operations between two commits of the store; 0 means 10000"),
    built("max-txn-ops", Uint, "128", Member, "most operations of one transaction"),
    built("max-request-bytes", Uint, "1572864", Member, "longest request that is taken"),
    built("grpc-keepalive-min-time", Duration, "5s", Member, "least time between two pings of a client; 0 means 5m"),
    built("grpc-keepalive-interval", Duration, "2h0m0s", Member, "time between two pings to a client"),
    built("grpc-keepalive-timeout", Duration, "20s", Member, "how long a ping may stay without an answer"),
    built("socket-reuse-port", Bool, "false", Member, "set SO_REUSEPORT on listeners").yaml("socket-options.reuse-port"),
    built("socket-reuse-address", Bool, "false", Member, "set SO_REUSEADDR on listeners").yaml("socket-options.reuse-address"),
    built("max-concurrent-streams", Uint32, "4294967295", Member, "most streams that one connection may hold open"),
    built("raft-read-timeout", Duration, "5s", Member, "how long another member may be silent; at least 5s").no_yaml(),
    built("raft-write-timeout", Duration, "5s", Member, "how long another member may take nothing; at least 5s").no_yaml(),
    built("initial-advertise-peer-urls", Urls, "http://localhost:2380", Clustering, "peer URLs that the other members are told"),
    built("advertise-client-urls", Urls, "http://localhost:2379", Clustering, "client URLs that clients are told"),
    built("discovery-endpoints", UniqueTexts, "", Clustering, "endpoints of a discovery service").yaml("discovery-config.client.endpoints"),
    built("discovery-token", Text, "", Clustering, "token of the cluster to discover").yaml("discovery-config.token"),
    built("discovery-dial-timeout", Duration, "2s", Clustering, "how long a connection to the discovery service may take").yaml("discovery-config.client.dial-timeout"),
    built("discovery-request-timeout", Duration, "5s", Clustering, "how long a request to the discovery service may take").yaml("discovery-config.client.request-timeout"),
    built("discovery-keepalive-time", Duration, "2s", Clustering, "time between two pings to the discovery service").yaml("discovery-config.client.keepalive-time"),
    built("discovery-keepalive-timeout", Duration, "6s", Clustering, "how long such a ping may stay without an answer").yaml("discovery-config.client.keepalive-timeout"),
    built("discovery-insecure-transport", Bool, "true", Clustering, "talk to the discovery service without TLS").yaml("discovery-config.client.secure.insecure-transport"),
    built("discovery-insecure-skip-tls-verify", Bool, "false", Clustering, "do not verify the discovery service").yaml("discovery-config.client.secure.insecure-skip-tls-verify"),
    built("discovery-cert", Text, "", Clustering, "certificate shown to the discovery service").yaml("discovery-config.client.secure.cert"),
    built("discovery-key", Text, "", Clustering, "key of that certificate").yaml("discovery-config.client.secure.key"),
    built("discovery-cacert", Text, "", Clustering, "authorities the discovery service is verified with").yaml("discovery-config.client.secure.cacert"),
    built("discovery-user", Text, "", Clustering, "user at the discovery service").yaml("discovery-config.client.auth.username"),
    built("discovery-password", Text, "", Clustering, "password at the discovery service").yaml("discovery-config.client.auth.password"),
    built("discovery-srv", Text, "", Clustering, "DNS domain that names the members"),
    built("discovery-srv-name", Text, "", Clustering, "service name in that domain"),
    built("initial-cluster", Text, "default=http://localhost:2380", Clustering, "members of a new cluster: name=url,name=url"),
    built("initial-cluster-token", Text, "etcd-cluster", Clustering, "tells clusters with the same URLs apart"),
    built("strict-reconfig-check", Bool, "true", Clustering, "refuse member changes that would lose the quorum"),
    built("pre-vote", Bool, "true", Clustering, "ask before standing for election"),
    built("cert-file", Text, "", Security, "certificate shown to clients").yaml("client-transport-security.cert-file"),
    built("key-file", Text, "", Security, "key of that certificate").yaml("client-transport-security.key-file"),
    no_effect("client-cert-file", Text, "", Security, "the member makes no calls to its own client port").yaml("client-transport-security.client-cert-file"),
    no_effect("client-key-file", Text, "", Security, "the member makes no calls to its own client port").yaml("client-transport-security.client-key-file"),
    built("client-cert-auth", Bool, "false", Security, "demand a certificate of clients").yaml("client-transport-security.client-cert-auth"),
    built("client-crl-file", Text, "", Security, "revoked certificates of clients").no_yaml(),
    built("client-cert-allowed-hostname", Texts, "", Security, "host names that certificates of clients may carry").yaml("client-transport-security.allowed-hostname"),
    built("trusted-ca-file", Text, "", Security, "authorities that clients are verified with").yaml("client-transport-security.trusted-ca-file"),
    built("auto-tls", Bool, "false", Security, "serve clients with generated certificates").yaml("client-transport-security.auto-tls"),
    built("peer-cert-file", Text, "", Security, "certificate shown to members").yaml("peer-transport-security.cert-file"),
    built("peer-key-file", Text, "", Security, "key of that certificate").yaml("peer-transport-security.key-file"),
    built("peer-client-cert-file", Text, "", Security, "certificate for calls to members").yaml("peer-transport-security.client-cert-file"),
    built("peer-client-key-file", Text, "", Security, "key of that certificate").yaml("peer-transport-security.client-key-file"),
    built("peer-client-cert-auth", Bool, "false", Security, "demand a certificate of members").yaml("peer-transport-security.client-cert-auth"),
    built("peer-trusted-ca-file", Text, "", Security, "authorities that members are verified with").yaml("peer-transport-security.trusted-ca-file"),
    built("peer-auto-tls", Bool, "false", Security, "talk to members with generated certificates").yaml("peer-transport-security.auto-tls"),
    built("self-signed-cert-validity", Uint, "1", Security, "years that generated certificates last; 0 means 1").also(&["0"]),
    built("peer-crl-file", Text, "", Security, "revoked certificates of members").no_yaml(),
    built("peer-cert-allowed-cn", Texts, "", Security, "common names that certificates of members may carry").yaml("peer-transport-security.allowed-cn"),
    built("peer-cert-allowed-hostname", Texts, "", Security, "host names that certificates of members may carry").yaml("peer-transport-security.allowed-hostname"),
    built("cipher-suites", Texts, "", Security, "ciphers of TLS 1.2, with commas between them; all that are safe if empty"),
    built("peer-skip-client-san-verification", Bool, "false", Security, "do not compare a member's address with its certificate").yaml("peer-transport-security.skip-client-san-verification"),
    built("tls-min-version", Text, "TLS1.2", Security, "lowest version of TLS: TLS1.2 or TLS1.3"),
    built("tls-max-version", Text, "", Security, "highest version of TLS: TLS1.2 or TLS1.3; the newest if empty"),
    built("cors", Origins, "*", Security, "origins, with their ports, whose pages may use HTTP"),
    built("host-whitelist", UniqueTexts, "*", Security, "host names that HTTP requests in the clear may ask for"),
    built("logger", Text, "zap", Logging, "always zap: the shape of the log lines"),
    built("log-outputs", UniqueTexts, "default", Logging, "stderr, stdout, systemd/journal and paths of files, with commas between them"),
    built("log-level", Text, "info", Logging, "debug, info, warn, error, panic or fatal"),
    built("log-format", Text, "json", Logging, "json or console"),
    built("enable-log-rotation", Bool, "false", Logging, "start a new log file from time to time"),
    built("log-rotation-config-json", Text, "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}", Logging, "when a new log file is started: megabytes, days, how many are kept"),
    built("auto-compaction-retention", Text, "0", Tuning, "how much history is kept; 0 keeps all of it"),
    built("auto-compaction-mode", Text, "periodic", Tuning, "periodic or revision"),
    no_effect("enable-pprof", Bool, "false", Tuning, "there is no Go runtime to profile, and /debug/pprof/ says so; perf can look at the process"),
    built("metrics", Text, "basic", Tuning, "basic or extensive"),
    built("enable-distributed-tracing", Bool, "false", Tuning, "send spans of requests to an OpenTelemetry collector"),
    built("distributed-tracing-address", Text, "localhost:4317", Tuning, "where the collector takes OTLP by gRPC"),
    built("distributed-tracing-service-name", Text, "etcd", Tuning, "service.name of the spans"),
    built("distributed-tracing-instance-id", Text, "", Tuning, "service.instance.id of the spans"),
    built("distributed-tracing-sampling-rate", Int, "0", Tuning, "requests in a million that are traced, besides those that their clients trace"),
    built("auth-token", Text, "simple", Auth, "how tokens are made: simple, jwt with options, or empty"),
    built("bcrypt-cost", Uint, "10", Auth, "cost of hashing a password"),
    built("auth-token-ttl", Uint, "300", Auth, "seconds that a token lives"),
    built("enable-grpc-gateway", Bool, "true", Tuning, "take requests in JSON over HTTP, too"),
    built("corrupt-check-time", Duration, "0s", Tuning, "time between two comparisons of the members' data; 0 for never"),
    built("compact-hash-check-time", Duration, "1m0s", Tuning, "time between two comparisons of compaction hashes, with the gate CompactHashCheck"),
    built("compaction-batch-limit", Int, "0", Tuning, "revisions removed in one step of a compaction"),
    built("compaction-sleep-interval", Duration, "0s", Tuning, "pause between two steps of a compaction"),
    built("watch-progress-notify-interval", Duration, "0s", Tuning, "time between two progress reports to a watcher; 0 means 10m, at least 100ms"),
    no_effect("downgrade-check-time", Duration, "5s", Tuning, "a downgrade is over when no member of 3.7 is left, so an older one finds that out"),
    built("warning-apply-duration", Duration, "100ms", Tuning, "an apply that takes longer is logged"),
    built("warning-unary-request-duration", Duration, "300ms", Tuning, "a request that takes longer is logged; 0 means 300ms"),
    built("memory-budget", Text, "", Tuning, "memory for requests, responses, watches and the Raft log, such as 4GiB; by default half of the cgroup limit or of the machine's memory"),
    built("strict", Bool, "false", Other, "refuse to start with an expired certificate or a setting that would be ignored or lowered, instead of warning"),
    built("memory-mlock", Bool, "false", Tuning, "keep the process in memory"),
    built("bootstrap-defrag-threshold-megabytes", Uint, "0", Tuning, "defragment after a start if it frees as much; 0 for never"),
    built("max-learners", Int, "1", Tuning, "most learners of a cluster; the same for all members"),
    built("snapshot-catchup-entries", Uint64, "5000", Tuning, "entries kept for a slow member after a compaction of the log"),
    built("unsafe-no-fsync", Bool, "false", Unsafe, "never flush writes: a crash of the machine loses data"),
    built("force-new-cluster", Bool, "false", Unsafe, "go on alone with what this member holds; all other members are removed"),
    built("feature-gates", Gates, "", Tuning, "name=bool,name=bool"),
    built("config-file", Text, "", Other, "YAML file with the options; all other flags and variables are then ignored").no_yaml(),
    built("discovery-fallback", OneOf(&["exit", "proxy"]), "exit", Clustering, "always exit").no_yaml(),
    built("initial-cluster-state", OneOf(&["new", "existing"]), "new", Clustering, "new or existing"),
    built("v2-deprecation", SomeOf(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), "write-only", Other, "has no effect (deprecated)"),
    built("version", Bool, "false", Other, "print the version and exit").no_yaml(),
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
    fn names_variables_and_keys_are_told_apart() {
        let mut names: Vec<&str> = FLAGS.iter().map(|flag| flag.name).collect();
        let mut keys: Vec<&str> = FLAGS.iter().filter_map(|flag| flag.yaml).collect();
        assert_eq!((names.len(), keys.len()), (130, 108));
        names.sort_unstable();
        keys.sort_unstable();
        assert!(names.windows(2).all(|pair| pair[0] != pair[1]));
        assert!(keys.windows(2).all(|pair| pair[0] != pair[1]));
        let flag = |name: &str| &FLAGS[position(name).expect("listed")];
        assert_eq!(flag("listen-client-urls").variable(), "ETCD_LISTEN_CLIENT_URLS");
        assert_eq!(flag("peer-auto-tls").yaml, Some("peer-transport-security.auto-tls"));
        assert_eq!(flag("client-crl-file").yaml, None);
        assert_eq!(flag("name").default, "default");
        assert!(flag("force").is_switch() && flag("pre-vote").is_switch() && !flag("name").is_switch());
        assert!(FLAGS.iter().all(|flag| flag.help.is_empty() == (flag.kind == Ignored)));
    }
}
