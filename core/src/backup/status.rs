//! The state of continuous backup, as a member reports it to its peers and in its metrics.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::ownership::Claim;
use super::times::RevisionTime;

/// The lag that the status page and `detcdctl` report as a problem.
pub const LAG_WARNING_MILLIS: u64 = 300_000;

/// The identity of a timeline. Both numbers are random.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Timeline {
    pub id: u64,
    /// Keeps the fingerprints in object names from revealing encrypted values. It is never uploaded.
    pub salt: u64,
}

/// A condition that needs an operator, although the lag may be zero.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Problem {
    UploadsFail,
    SnapshotsFail,
    Damaged,
    VerificationFailed,
    ClockDisputed,
    /// The cluster has recently left a timeline that has writes which it lacks.
    Ahead,
}

impl Problem {
    pub const ALL: [Self; 6] = [
        Self::UploadsFail,
        Self::SnapshotsFail,
        Self::Damaged,
        Self::VerificationFailed,
        Self::ClockDisputed,
        Self::Ahead,
    ];

    /// The name of the gauge that is 1 while the problem lasts.
    #[must_use]
    pub const fn metric(self) -> &'static str {
        match self {
            Self::UploadsFail => "etcd_backup_uploads_failing",
            Self::SnapshotsFail => "etcd_backup_snapshots_failing",
            Self::Damaged => "etcd_backup_damaged",
            Self::VerificationFailed => "etcd_backup_verification_failed",
            Self::ClockDisputed => "etcd_backup_clock_disputed",
            Self::Ahead => "etcd_backup_ahead",
        }
    }

    #[must_use]
    pub const fn description(self) -> &'static str {
        match self {
            Self::UploadsFail => "uploads to the backup keep failing",
            Self::SnapshotsFail => "snapshots for the backup keep failing",
            Self::Damaged => "the backup is damaged, and has no new snapshot yet",
            Self::VerificationFailed => "the last verification of the backup failed",
            Self::ClockDisputed => "the clocks of the members and of the backup's storage disagree",
            Self::Ahead => "the backup has writes that this cluster lacks",
        }
    }

    #[must_use]
    pub const fn hint(self) -> &'static str {
        match self {
            Self::UploadsFail | Self::SnapshotsFail | Self::Damaged => "look for \"backup failed\" in the leader's log",
            Self::VerificationFailed => "run detcdutl backup verify again",
            Self::ClockDisputed => "synchronize them, or a restore by time may select the wrong state",
            Self::Ahead => {
                "the cluster was forced, rolled back or copied; to get those writes, restore its previous timeline, \
                 which detcdutl backup list shows"
            }
        }
    }
}

/// A set of [`Problem`]s.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Problems(u64);

impl Problems {
    pub const fn set(&mut self, problem: Problem, is_present: bool) {
        self.0 = self.0 & !(1 << problem as u8) | (is_present as u64) << problem as u8;
    }

    #[must_use]
    pub const fn has(self, problem: Problem) -> bool {
        self.0 & 1 << problem as u8 != 0
    }
}

/// Counts operators' requests to one member.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Requests {
    pub flushes: u64,
    pub snapshots: u64,
}

/// Times are Unix milliseconds, and zero means never.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct BackupStatus {
    pub timeline: Option<Timeline>,
    /// The latest restore point.
    pub revision: i64,
    /// When the archive last held everything that the cluster had applied.
    pub success_millis: u64,
    pub snapshot_millis: u64,
    pub verified_millis: u64,
    pub problems: Problems,
    /// When this member started, by its own clock. This and the following fields are not copied from the leader.
    pub started_millis: u64,
    /// The [agreed time](super::clock) less this member's.
    pub correction_millis: i64,
    /// The claim of the last term in which this member led.
    pub claim: Claim,
    /// The last sample that this member took as the leader.
    pub sample: RevisionTime,
    pub encrypts: bool,
    pub snapshot_interval: Duration,
    pub failures: u64,
    pub last_failure: String,
    /// How many listings have shown new damage.
    pub damage_found: u64,
    pub requested: Requests,
    pub served: Requests,
}

impl BackupStatus {
    /// The period whose writes a restore may lack. It counts from startup until the archive's state is known.
    #[must_use]
    pub const fn lag_millis(&self, wall_millis: u64) -> u64 {
        match self.success_millis {
            0 => wall_millis.saturating_sub(self.started_millis),
            // A time in the future must not hide a lag.
            millis => wall_millis.saturating_add_signed(self.correction_millis).abs_diff(millis),
        }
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
        (self.timeline, self.revision, self.success_millis) = (Some(timeline), revision, success_millis);
        (self.snapshot_millis, self.verified_millis) = (snapshot_millis, verified_millis);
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
    /// The JSON array that releases of format 1 exchange.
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

/// A peer's response to a request for its status.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PeerReport {
    pub shared: Option<SharedStatus>,
    /// `None` if its release knows only format 1.
    pub details: Option<PeerDetails>,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct PeerDetails {
    /// Its own clock, uncorrected.
    pub wall_millis: u64,
    pub claim: Claim,
    pub encrypts: bool,
    pub problems: Problems,
    pub sample: RevisionTime,
}

impl PeerReport {
    /// The JSON array of the peer protocol, for a member with this status. Later releases may append to it.
    #[must_use]
    pub fn encode(status: Option<&BackupStatus>, wall_millis: u64) -> Vec<u64> {
        let off = BackupStatus::default();
        let status = status.unwrap_or(&off);
        let RevisionTime { millis, revision } = status.sample;
        let has_timeline = status.timeline.is_some().into();
        let details =
            [has_timeline, wall_millis, status.encrypts.into(), status.problems.0, millis, revision.cast_unsigned()];
        let shared = status.to_shared().map(SharedStatus::to_wire).unwrap_or_default();
        [&shared[..], &details, &[status.claim.term, status.claim.nonce]].concat()
    }

    /// The inverse of [`Self::encode`]. It also takes the result of [`SharedStatus::to_wire`].
    #[must_use]
    pub fn decode(numbers: &[u64]) -> Self {
        let shared = numbers.first_chunk().copied().map(SharedStatus::from_wire);
        let Some(&[has_timeline, wall_millis, encrypts, problems, millis, revision, term, nonce, ..]) =
            numbers.get(6..)
        else {
            return Self { shared, details: None };
        };
        let sample = RevisionTime { millis, revision: revision.cast_signed() };
        let details = PeerDetails {
            wall_millis,
            claim: Claim { term, nonce },
            encrypts: encrypts != 0,
            problems: Problems(problems),
            sample,
        };
        Self { shared: shared.filter(|_| has_timeline != 0), details: Some(details) }
    }
}
