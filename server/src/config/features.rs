//! What feature gates, and the flags that belong to them, come to.
//!
//! Invariant: a gate does what it does in etcd, or a warning says why it has no effect.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use detcd_io::boot::url::Url;

use super::Refused;
use super::build::endpoint;
use super::strict::tolerate;
use super::validate::Invalid;
use crate::flags::gates;
use crate::flags::settings::Settings;
use crate::flags::value::format_duration;
use crate::log::{Line, Severity};

/// What is on.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Features {
    /// Each gate by its name, for those who watch.
    pub gates: BTreeMap<&'static str, bool>,
    /// Whether a member compares its data with the others' before it starts.
    pub compares_at_start: bool,
    /// The time between two comparisons of all members' data.
    pub compares_data: Option<Duration>,
    /// The time between two comparisons of what members' compactions have counted.
    pub compares_compactions: Option<Duration>,
    /// Whether the health service says that clients are not served while the store is defragmented.
    pub steps_aside_to_defragment: bool,
    /// Whether leases may still be revoked where other requests are too many.
    pub revokes_first: bool,
    /// Whether etcd would serve `/debug/pprof/`.
    pub has_profiler_paths: bool,
    /// Where spans go, if anywhere.
    pub tracing: Option<Tracing>,
}

/// Distributed tracing.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Tracing {
    /// Who takes the spans.
    pub collector: Url,
    /// What they call the cluster.
    pub service: String,
    /// What they call this member; may be empty.
    pub instance: String,
    /// Requests that are traced where their client does not say.
    pub per_million: u64,
}

/// Gates that cannot be switched off, and why.
const ALWAYS_ON: &[(&str, &str)] = &[
    ("FastLeaseKeepAlive", "a renewal waits for the log only where its lease is not known yet"),
    ("TxnModeWriteWithSharedBuffer", "no transaction copies a buffer for its reads"),
];

/// Takes what was said of gates.
///
/// # Errors
/// A time below zero, or a gate without effect with `--strict`.
pub(super) fn build(settings: &Settings, lines: &mut Vec<Line>) -> Result<Features, Refused> {
    let gates = gates::resolve(settings.gates());
    for (gate, reason) in ALWAYS_ON.iter().filter(|(gate, _)| !gates[gate]) {
        tolerate(settings, format!("--feature-gates={gate}=false has no effect"), reason, lines)?;
    }
    let time = |flag: &'static str| {
        let nanos = settings.nanos(flag);
        let nanos = u64::try_from(nanos).map_err(|_| Invalid::Negative { flag, value: format_duration(nanos) })?;
        Ok::<_, Refused>(Some(Duration::from_nanos(nanos)).filter(|time| !time.is_zero()))
    };
    Ok(Features {
        tracing: settings.switch("enable-distributed-tracing").then(|| tracing(settings)).transpose()?,
        compares_at_start: gates["InitialCorruptCheck"],
        compares_data: time("corrupt-check-time")?,
        compares_compactions: time("compact-hash-check-time")?.filter(|_| gates["CompactHashCheck"]),
        steps_aside_to_defragment: gates["StopGRPCServiceOnDefrag"],
        revokes_first: gates["PriorityRequest"],
        has_profiler_paths: settings.switch("enable-pprof")
            || Severity::parse(settings.text("log-level")) == Some(Severity::Debug),
        gates,
    })
}

/// From where this member calls others: the first address that it tells them, if the gate `SetMemberLocalAddr` asks for it.
pub(super) fn local_address(settings: &Settings, advertised: &[Url], lines: &mut Vec<Line>) -> Option<IpAddr> {
    if !gates::resolve(settings.gates())["SetMemberLocalAddr"] {
        return None;
    }
    let mut addresses = advertised.iter().filter_map(|url| url.host_port()?.0.parse::<IpAddr>().ok());
    let found = addresses.find(|address| !address.is_loopback() && !address.is_unspecified());
    lines.push(match found {
        Some(address) => {
            Line::new(Severity::Info, "setting member local address").with("LocalAddr", address.to_string())
        }
        None => {
            Line::new(Severity::Warn, "unable to set a member local address due to lack of suitable local addresses")
        }
    });
    found
}

fn tracing(settings: &Settings) -> Result<Tracing, Invalid> {
    let address = "distributed-tracing-address";
    Ok(Tracing {
        collector: endpoint(address, settings.text(address), false)?,
        service: settings.text("distributed-tracing-service-name").to_owned(),
        instance: settings.text("distributed-tracing-instance-id").to_owned(),
        per_million: settings.signed("distributed-tracing-sampling-rate").unsigned_abs(),
    })
}
