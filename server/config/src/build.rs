//! Converts validated flag values into a configuration, and rejects unsupported options.
//!
//! Invariant: every flag either takes effect in the [`Config`] or is named in a warning or an error. No flag is
//! silently ignored.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use detcd_common::log::{Line, Severity};
use detcd_core::memory::{Consumer, Shares};
use detcd_core::policy::Policies;
use detcd_core::quota::reclaim::{FREE_BYTES_MIN, FREE_PERCENT_MIN, ReclaimConfig};
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::options::{ClusterState, Recovery, StartOptions, single_member_cluster};
use detcd_io::boot::url::Url;
use detcd_io::limits;
use detcd_io::peer;
use detcd_io::store::online_copy::ChunkLimits;
use detcd_io::store::overlay::OverlayLimits;
use detcd_io::store_link::Linking;
use detcd_io::workers::apply::ApplyBudget;
use detcd_io::workers::compact::CompactionPace;

use super::strict::warn_or_reject;
use super::validate::{DEFAULT_CLUSTER, Invalid, retention};
use super::{
    Config, Data, HttpAccess, Keepalive, Limits, PeerTimeouts, Raft, Refused, Sockets, Store, Urls, Warnings, Watch,
    auto_cluster, backup, discovery, features, logging, memory, policies, tls, tokens,
};
use crate::flags::settings::Settings;
use crate::flags::table::Support;
use crate::flags::value::is_default;
use crate::watch;

/// Builds the configuration from values that [`super::validate::validate`] has accepted. `open` reads a file.
///
/// # Errors
/// An option is not supported.
pub fn build(
    settings: &Settings,
    open: impl Fn(&Path) -> io::Result<Vec<u8>>,
    lines: &mut Vec<Line>,
) -> Result<Config, Refused> {
    warn_about_ignored_flags(settings, lines);
    if REQUEST_BYTES_MAX < settings.unsigned("max-request-bytes") {
        let effect = "larger requests are rejected, because peer messages are limited to 64 MiB";
        warn_or_reject(settings, format!("--max-request-bytes exceeds {REQUEST_BYTES_MAX}"), effect, lines)?;
    }
    let (logging, audit) = logging::build(settings, lines)?;
    let listen_peer = settings.urls("listen-peer-urls").to_vec();
    let auto_cluster = auto_cluster::build(settings, &open)?;
    let advertise_peer = advertised_peer_urls(settings, auto_cluster.as_ref(), lines);
    let local_address = features::local_address(settings, &advertise_peer, lines);
    let start_options = build_start_options(settings, advertise_peer.clone());
    let data = data(settings, lines)?;
    let tls = tls::build(settings, &data.paths.data_dir);
    let memory_limit = memory::limit(settings, &open)?;
    let memory = memory::build(settings, memory_limit, lines)?;
    let disabled_policies = settings.texts("disable-policies").join(",");
    Ok(Config {
        start_options,
        data,
        urls: Urls {
            listen_peer,
            listen_client: settings.urls("listen-client-urls").to_vec(),
            listen_client_http: settings.urls("listen-client-http-urls").to_vec(),
            listen_metrics: settings.urls("listen-metrics-urls").to_vec(),
            advertise_peer,
            advertise_client: settings.urls("advertise-client-urls").to_vec(),
            discovery: discovery::build(settings, lines)?,
            auto_cluster,
        },
        sockets: Sockets {
            reuse_port: settings.boolean("socket-reuse-port"),
            reuse_address: settings.boolean("socket-reuse-address"),
            tls,
            local_address,
        },
        raft: raft(settings),
        limits: Limits {
            strict_reconfig: settings.boolean("strict-reconfig-check"),
            txn_ops_max: settings.unsigned("max-txn-ops"),
            request_bytes_max: settings.unsigned("max-request-bytes").min(REQUEST_BYTES_MAX),
            streams_max: u32::try_from(settings.unsigned("max-concurrent-streams")).unwrap_or(u32::MAX),
            quota_bytes: match settings.signed("quota-backend-bytes") {
                0 => DEFAULT_QUOTA_BYTES,
                bytes => bytes,
            },
            memory,
            memory_limit,
            is_memory_limit_detected: memory::is_limit_detected(settings),
            keepalive: keepalive(settings),
            http_access: HttpAccess {
                origins: settings.texts("cors").to_vec(),
                hosts: settings.texts("host-whitelist").to_vec(),
            },
            json_gateway: settings.boolean("enable-grpc-gateway"),
        },
        store: store(settings, &memory)?,
        watch: watch(settings, &memory, lines),
        logging,
        audit,
        warnings: warnings(settings),
        auth: tokens::build(settings, open, lines)?,
        features: features::build(settings, lines)?,
        policies: policies::disable(Policies::ALL_ENABLED, "--disable-policies", &disabled_policies)?,
    })
}

/// The upper bound for `--max-request-bytes`. With its envelope, such a request still fits into one peer message.
const REQUEST_BYTES_MAX: u64 = 66_000_000;
const _: () = assert!(REQUEST_BYTES_MAX + (1 << 20) < peer::limits::FRAME_BYTES_MAX as u64);

/// The backend quota if `--quota-backend-bytes` is 0.
const DEFAULT_QUOTA_BYTES: i64 = 2 * 1024 * 1024 * 1024;

fn warn_about_ignored_flags(settings: &Settings, lines: &mut Vec<Line>) {
    for (flag, _) in settings.iter().filter(|(flag, value)| !is_default(flag, value)) {
        if let Support::NoEffect(reason) = flag.support {
            lines.push(Line::new(Severity::Warn, format!("--{} has no effect", flag.name)).with("reason", reason));
        }
    }
}

fn advertised_peer_urls(
    settings: &Settings,
    auto_cluster: Option<&auto_cluster::AutoClusterConfig>,
    lines: &mut Vec<Line>,
) -> Vec<Url> {
    if let Some(config) = auto_cluster {
        return vec![config.slots[config.slot].url.clone()];
    }
    let is_wildcard = |url: &Url| url.host_port().is_some_and(|(host, _port)| host == "0.0.0.0");
    if !settings.is_set("initial-advertise-peer-urls") && settings.urls("listen-peer-urls").iter().any(is_wildcard) {
        let message =
            "advertising http://localhost:2380; set --initial-advertise-peer-urls to an address that peers can reach";
        lines.push(Line::new(Severity::Warn, message));
    }
    settings.urls("initial-advertise-peer-urls").to_vec()
}

fn build_start_options(settings: &Settings, advertise_peer_urls: Vec<Url>) -> StartOptions {
    let name = settings.text("name").to_owned();
    let mut initial_cluster = settings.text("initial-cluster").to_owned();
    // Only `--name` was given, so the cluster consists of this member alone.
    if name != "default" && initial_cluster == DEFAULT_CLUSTER {
        let member_name = if name.is_empty() { "default" } else { name.as_str() };
        initial_cluster = single_member_cluster(member_name, &advertise_peer_urls);
    }
    if !settings.text("auto-cluster").is_empty() {
        // Lets the planner accept an empty directory. The agent then assigns the real identity.
        initial_cluster = single_member_cluster(&name, &advertise_peer_urls);
    }
    let state = match settings.text("initial-cluster-state") {
        "existing" => ClusterState::Existing,
        _ => ClusterState::New,
    };
    StartOptions {
        name,
        initial_cluster,
        token: settings.text("initial-cluster-token").to_owned(),
        state,
        advertise_peer_urls,
        learners_max: usize::try_from(settings.signed("max-learners")).unwrap_or(0),
        recovery: if settings.boolean("force-new-cluster") { Recovery::ForceNewCluster } else { Recovery::Ordinary },
        running_cluster: None,
        assigned: None,
        resolved: BTreeMap::new(),
    }
}

fn data(settings: &Settings, lines: &mut Vec<Line>) -> Result<Data, Invalid> {
    let data_dir = settings.path("data-dir").unwrap_or_else(|| {
        let mut data_dir = settings.bytes("name").to_owned();
        data_dir.push(".etcd");
        let line = Line::new(Severity::Warn, "'data-dir' was empty; using default");
        lines.push(line.with("data-dir", format!("{}.etcd", settings.text("name"))));
        PathBuf::from(data_dir)
    });
    Ok(Data {
        paths: MemberPaths::new(data_dir, settings.path("wal-dir")),
        exports_on_stop: false,
        linking: Linking::Off,
        snapshot_entries: settings.unsigned("snapshot-count"),
        catch_up_entries: match settings.unsigned("snapshot-catchup-entries") {
            0 => limits::CATCH_UP_ENTRIES,
            entries => entries,
        },
        wals_max: settings.unsigned("max-wals"),
        snapshots_max: settings.unsigned("max-snapshots"),
        wal_segment_bytes: detcd_io::wal::SEGMENT_BYTES,
        store_reserve: detcd_io::store::backend::Reserve::DEFAULT,
        unsafe_no_fsync: settings.boolean("unsafe-no-fsync"),
        backup: backup::build(settings, lines)?,
    })
}

fn raft(settings: &Settings) -> Raft {
    let heartbeat = settings.unsigned("heartbeat-interval");
    let election = settings.unsigned("election-timeout");
    Raft {
        heartbeat: Duration::from_millis(heartbeat),
        election: Duration::from_millis(election),
        election_ticks: election / heartbeat,
        pre_vote: settings.boolean("pre-vote"),
        initial_election_tick_advance: settings.boolean("initial-election-tick-advance"),
        timeouts: PeerTimeouts {
            read: duration(settings, "raft-read-timeout").max(PeerTimeouts::MIN.read),
            write: duration(settings, "raft-write-timeout").max(PeerTimeouts::MIN.write),
        },
    }
}

/// The value of a duration flag. Negative values become zero.
pub(super) fn duration(settings: &Settings, name: &str) -> Duration {
    Duration::from_nanos(u64::try_from(settings.nanos(name)).unwrap_or(0))
}

/// Parses a gRPC server address from a flag. `is_secure` selects the scheme if the address has none.
pub(super) fn parse_endpoint(flag: &'static str, text: &str, is_secure: bool) -> Result<Url, Invalid> {
    let text = text.trim().trim_end_matches('/');
    let (scheme, address) = text.split_once("://").unwrap_or((if is_secure { "https" } else { "http" }, text));
    Url::parse(&format!("{scheme}://{address}")).map_err(|error| Invalid::Endpoint(flag, error.to_string()))
}

/// As in etcd, gRPC's defaults apply to both the interval and the timeout if either is zero, and to a zero minimum
/// client interval.
fn keepalive(settings: &Settings) -> Keepalive {
    let interval = duration(settings, "grpc-keepalive-interval");
    let timeout = duration(settings, "grpc-keepalive-timeout");
    let min_time = duration(settings, "grpc-keepalive-min-time");
    let client_interval = if min_time.is_zero() { Duration::from_mins(5) } else { min_time };
    let permits_idle_pings = settings.boolean("grpc-keepalive-permit-without-stream");
    if interval.is_zero() || timeout.is_zero() {
        return Keepalive {
            interval: Duration::from_hours(2),
            timeout: Duration::from_secs(20),
            client_interval,
            permits_idle_pings,
        };
    }
    // gRPC pings at most once per second.
    Keepalive { interval: interval.max(Duration::from_secs(1)), timeout, client_interval, permits_idle_pings }
}

fn warnings(settings: &Settings) -> Warnings {
    let unary_request = match settings.nanos("warning-unary-request-duration") {
        0 => Duration::from_millis(300),
        _ => duration(settings, "warning-unary-request-duration"),
    };
    // As in etcd, any other value means `basic`.
    let extensive_metrics = settings.text("metrics") == "extensive";
    Warnings { apply: duration(settings, "warning-apply-duration"), unary_request, extensive_metrics }
}

fn store(settings: &Settings, memory: &Shares) -> Result<Store, Refused> {
    let interval = settings.nanos("backend-batch-interval").max(0).unsigned_abs();
    let limit = settings.signed("backend-batch-limit").max(0).unsigned_abs();
    Ok(Store {
        batch_interval: if interval == 0 { Duration::from_millis(100) } else { Duration::from_nanos(interval) },
        is_batch_interval_explicit: interval != 0,
        batch_ops_max: if limit == 0 { 10_000 } else { limit },
        // Half of the share: the backend copies the rows while it commits them.
        overlay_max: OverlayLimits { bytes: memory.get(Consumer::Apply) / 2, ..OverlayLimits::default() },
        apply_budget: ApplyBudget::default(),
        compaction_pace: compaction_pace(settings),
        // The largest store that etcd recommends.
        hashed_bytes_max: 8 << 30,
        copy_chunk: ChunkLimits::DEFAULT,
        retention: retention(settings)?,
        defragment_free_bytes: match settings.unsigned("bootstrap-defrag-threshold-megabytes") {
            0 => None,
            megabytes => Some(megabytes.saturating_mul(1 << 20)),
        },
        reclaim: ReclaimConfig {
            delay: Some(duration(settings, "auto-defrag-delay")).filter(|delay| !delay.is_zero()),
            free_bytes_min: FREE_BYTES_MIN,
            free_percent_min: FREE_PERCENT_MIN,
            recovers_quota: settings.boolean("quota-auto-recover"),
        },
        scrub_interval: Some(duration(settings, "store-scrub-interval")).filter(|interval| !interval.is_zero()),
        memory_lock: settings.boolean("memory-mlock"),
    })
}

/// Zero and negative values select the defaults.
fn compaction_pace(settings: &Settings) -> CompactionPace {
    let rows = usize::try_from(settings.signed("compaction-batch-limit")).unwrap_or(0);
    let pause = u64::try_from(settings.nanos("compaction-sleep-interval")).unwrap_or(0);
    CompactionPace {
        rows: if rows == 0 { 1_000 } else { rows },
        pause: if pause == 0 { Duration::from_millis(10) } else { Duration::from_nanos(pause) },
    }
}

/// The default and the minimum interval between watch progress notifications.
const DEFAULT_PROGRESS_INTERVAL: Duration = Duration::from_mins(10);
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

fn watch(settings: &Settings, memory: &Shares, lines: &mut Vec<Line>) -> Watch {
    // Zero or less keeps the default, as in etcd.
    let configured = u64::try_from(settings.nanos("watch-progress-notify-interval")).ok().filter(|nanos| *nanos > 0);
    let mut progress_interval = configured.map_or(DEFAULT_PROGRESS_INTERVAL, Duration::from_nanos);
    if progress_interval < MIN_PROGRESS_INTERVAL {
        progress_interval = MIN_PROGRESS_INTERVAL;
        let message = "adjusting watch progress notify interval to minimum period";
        lines.push(Line::new(Severity::Warn, message).with("min-watch-progress-notify-interval", "100ms"));
    }
    Watch { progress_interval, limits: watch::Limits::within(memory) }
}
