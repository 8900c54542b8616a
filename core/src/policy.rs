//! The automatic policies that an operator can disable.
//!
//! Each policy trades something for availability or latency, and each can be wrong. With all of them disabled, a member
//! waits where etcd would wait, and refuses a request only at a hard limit.
//!
//! Invariant: no policy is needed for safety, and disabling one changes only what this member starts by itself. The
//! member still responds to its peers as before, so the members of a cluster may have different settings.

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Policy {
    /// Queues writes fairly, and rejects the requests that would wait too long.
    LoadShedding,
    /// Makes a sick member refuse requests and end streams, so that its clients use another member.
    ClientDiversion,
    /// Makes a sick member give up leadership, and delay its campaigns.
    LeaderHandover,
    /// Starts an election as soon as the leader refuses connections, and forwards no more writes to a silent leader.
    FastFailover,
    /// Slows defragmentation and snapshots down under load.
    MaintenancePacing,
    /// Holds heavy writers back while the member is too busy to serve its watchers. It uses the queue of
    /// [`Self::LoadShedding`], and does nothing without that.
    WatchPriority,
}

impl Policy {
    pub const ALL: [Self; 6] = [
        Self::LoadShedding,
        Self::ClientDiversion,
        Self::LeaderHandover,
        Self::FastFailover,
        Self::MaintenancePacing,
        Self::WatchPriority,
    ];

    /// The name in the setting, the log and the metric.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::LoadShedding => "load-shedding",
            Self::ClientDiversion => "client-diversion",
            Self::LeaderHandover => "leader-handover",
            Self::FastFailover => "fast-failover",
            Self::MaintenancePacing => "maintenance-pacing",
            Self::WatchPriority => "watch-priority",
        }
    }

    const fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// Which policies a member runs. By default, it runs all of them.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Policies {
    disabled_bits: u8,
}

impl Policies {
    pub const ALL_ENABLED: Self = Self { disabled_bits: 0 };
    pub const ALL_DISABLED: Self = Self { disabled_bits: (1 << Policy::ALL.len()) - 1 };

    #[must_use]
    pub const fn without(self, policy: Policy) -> Self {
        Self { disabled_bits: self.disabled_bits | policy.bit() }
    }

    #[must_use]
    pub const fn is_enabled(self, policy: Policy) -> bool {
        self.disabled_bits & policy.bit() == 0
    }

    pub fn disabled(self) -> impl Iterator<Item = Policy> {
        Policy::ALL.into_iter().filter(move |policy| !self.is_enabled(*policy))
    }
}
