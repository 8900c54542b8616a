//! The profiles of the Kubernetes scenarios, and the flags that override them.

use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use crate::options::Size;

/// Keeps pod names unique: their suffix has about 14 million values.
const OBJECTS_MAX: u64 = 14_000_000;
const RATE_MAX: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Profile {
    /// Three members, 150,000 pods; 500 node lease, 500 pod and 100 event writes per second.
    #[value(name = "5000")]
    Large,
    /// One member, 1,000,000 pods; 10,000 node lease, 1,000 pod and 200 event writes per second.
    #[value(name = "100000")]
    Huge,
}

/// A profile and its overrides, from the command line.
#[derive(Debug, Args)]
pub struct Overrides {
    /// Number of nodes. Sets the defaults of the flags below.
    #[arg(long, value_enum, default_value = "5000")]
    profile: Profile,
    /// Number of members: 1, 3 or 5.
    #[arg(long)]
    members: Option<usize>,
    /// Number of pods.
    #[arg(long, value_parser = value_parser!(u64).range(100..=OBJECTS_MAX))]
    pods: Option<u64>,
    /// Mean size of a pod, in bytes.
    #[arg(long, default_value_t = 12_000, value_parser = value_parser!(u64).range(5_000..=100_000))]
    pod_bytes: u64,
    /// Write incompressible values of the same sizes, as with encryption at rest.
    #[arg(long)]
    random_values: bool,
    #[command(flatten)]
    rates: RateOverrides,
    /// Duration of the load, in seconds [default: 240]
    #[arg(long, value_parser = value_parser!(u64).range(1..=86_400))]
    duration: Option<u64>,
    /// Number of compactions, evenly spaced over the duration.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(3..=1000))]
    compactions: u32,
    /// Skip the three simultaneous relists during the load.
    #[arg(long)]
    no_relists: bool,
    /// Skip the backup during the load.
    #[arg(long)]
    no_backup: bool,
    /// Number of events in `kubernetes delete` and `kubernetes expiry` [default: 1000000]
    #[arg(long, value_parser = value_parser!(u64).range(1..=OBJECTS_MAX))]
    stall_keys: Option<u64>,
    /// Abort when free disk space falls below this many GB [default: 8]
    #[arg(long)]
    free_gb_min: Option<u32>,
}

#[derive(Debug, Args)]
struct RateOverrides {
    /// Node lease updates per second.
    #[arg(long, value_parser = value_parser!(u64).range(1..=RATE_MAX))]
    lease_rate: Option<u64>,
    /// Pod updates per second.
    #[arg(long, value_parser = value_parser!(u64).range(0..=RATE_MAX))]
    pod_rate: Option<u64>,
    /// New events per second.
    #[arg(long, value_parser = value_parser!(u64).range(0..=RATE_MAX))]
    event_rate: Option<u64>,
    /// Consistent GETs per second [default: 100]
    #[arg(long, value_parser = value_parser!(u64).range(0..=RATE_MAX))]
    get_rate: Option<u64>,
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub(super) size: Size,
    pub(super) members: usize,
    pub(super) nodes: u64,
    pub(super) pods: u64,
    pub(super) pod_bytes: u64,
    pub(super) has_random_values: bool,
    pub(super) schedule: Schedule,
    pub(super) stall_keys: u64,
    pub(super) free_bytes_min: u64,
}

/// The steady load. Rates are per second, for all apiservers together.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    pub(super) lease_rate: u64,
    pub(super) pod_rate: u64,
    pub(super) event_rate: u64,
    pub(super) get_rate: u64,
    pub(super) duration: Duration,
    pub(super) compactions: u32,
    pub(super) has_relists: bool,
    pub(super) has_backup: bool,
}

impl Overrides {
    /// Applies the overrides to the profile. The smoke test has its own profile.
    pub fn settings(&self, size: Size) -> Settings {
        let (members, nodes, pods, pod_rate) = match (size, self.profile) {
            (Size::Smoke, _) => (3, 300, 600, 30),
            (Size::Full, Profile::Large) => (3, 5_000, 150_000, 500),
            (Size::Full, Profile::Huge) => (1, 100_000, 1_000_000, 1_000),
        };
        let (seconds, get_rate, stall_keys, free_gb_min) = match size {
            Size::Smoke => (2, 20, 2_500, 0),
            Size::Full => (240, 100, 1_000_000, 8),
        };
        Settings {
            size,
            members: self.members.unwrap_or(members),
            nodes,
            pods: self.pods.unwrap_or(pods),
            pod_bytes: self.pod_bytes,
            has_random_values: self.random_values,
            schedule: Schedule {
                // A kubelet renews its lease every ten seconds.
                lease_rate: self.rates.lease_rate.unwrap_or(nodes / 10),
                pod_rate: self.rates.pod_rate.unwrap_or(pod_rate),
                event_rate: self.rates.event_rate.unwrap_or(pod_rate / 5),
                get_rate: self.rates.get_rate.unwrap_or(get_rate),
                duration: Duration::from_secs(self.duration.unwrap_or(seconds)),
                compactions: self.compactions,
                has_relists: !self.no_relists,
                has_backup: !self.no_backup,
            },
            stall_keys: self.stall_keys.unwrap_or(stall_keys),
            free_bytes_min: u64::from(self.free_gb_min.unwrap_or(free_gb_min)) * 1_000_000_000,
        }
    }
}

impl Settings {
    /// Defaults, except for the log level and a quota that the run does not reach.
    pub(super) fn server_flags(&self) -> [String; 2] {
        let quota = 20_000_000_000.max(3 * self.pods * self.pod_bytes);
        ["--log-level=error".to_owned(), format!("--quota-backend-bytes={quota}")]
    }
}

impl Schedule {
    /// The time between compactions. The load lasts one interval beyond the last compaction.
    pub(super) fn interval(&self) -> Duration {
        self.duration / (self.compactions + 1)
    }
}
