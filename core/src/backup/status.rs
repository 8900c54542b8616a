//! The state of continuous backup, as a member reports it to its peers and in its metrics.

/// The lag that the status page and `detcdctl` report as a problem.
pub const LAG_WARNING_MILLIS: u64 = 300_000;

/// The identity of a timeline. Both numbers are random.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Timeline {
    pub id: u64,
    /// Keeps the fingerprints in object names from revealing encrypted values. It is never uploaded.
    pub salt: u64,
}

/// Times are Unix milliseconds, and zero means never.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct BackupStatus {
    pub timeline: Option<Timeline>,
    /// The latest restore point.
    pub revision: i64,
    /// When the archive last held everything that the cluster had applied.
    pub success_millis: u64,
    pub snapshot_millis: u64,
    pub verified_millis: u64,
    /// When this member started. Like `failures`, it is not copied from the leader.
    pub started_millis: u64,
    pub failures: u64,
}

impl BackupStatus {
    /// The period whose writes a restore may lack. It counts from startup until the archive's state is known.
    #[must_use]
    pub const fn lag_millis(&self, now_millis: u64) -> u64 {
        now_millis.saturating_sub(if self.success_millis == 0 { self.started_millis } else { self.success_millis })
    }

    /// The fields that followers copy from the leader. `None` without a timeline.
    #[must_use]
    pub fn to_shared(&self) -> Option<SharedStatus> {
        let Self { revision, success_millis, snapshot_millis, verified_millis, .. } = *self;
        Some(SharedStatus { timeline: self.timeline?, revision, success_millis, snapshot_millis, verified_millis })
    }

    /// The inverse of [`Self::to_shared`].
    pub const fn set_shared(&mut self, shared: SharedStatus) {
        let SharedStatus { timeline, revision, success_millis, snapshot_millis, verified_millis } = shared;
        *self = Self { timeline: Some(timeline), revision, success_millis, snapshot_millis, verified_millis, ..*self };
    }
}

/// The part of a [`BackupStatus`] that is the same on all members.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SharedStatus {
    pub timeline: Timeline,
    pub revision: i64,
    pub success_millis: u64,
    pub snapshot_millis: u64,
    pub verified_millis: u64,
}

impl SharedStatus {
    /// The JSON array of the peer protocol.
    #[must_use]
    pub const fn to_wire(self) -> [u64; 6] {
        let Timeline { id, salt } = self.timeline;
        [id, salt, self.revision.cast_unsigned(), self.success_millis, self.snapshot_millis, self.verified_millis]
    }

    #[must_use]
    pub const fn from_wire(numbers: [u64; 6]) -> Self {
        let [id, salt, revision, success_millis, snapshot_millis, verified_millis] = numbers;
        let timeline = Timeline { id, salt };
        Self { timeline, revision: revision.cast_signed(), success_millis, snapshot_millis, verified_millis }
    }
}
