//! The records of a timeline. Each is written once, and its name says everything, so none is ever read.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::catalog::Catalog;
use super::ownership::Claim;
use super::times::FAR_MILLIS;

pub const DIRECTORY: &str = "records";
/// A name that sorts before all records.
pub const BEFORE_ALL: &str = "records/a";
/// A name that sorts after all probes, and before all other records.
pub const AFTER_PROBES: &str = "records/check";
/// How many claims and how many passed checks expiry keeps.
const KEPT: usize = 8;
/// How long a [`Record::Child`] is reported as a problem. The operator may decide to do without the parent's writes,
/// and must not have to delete them to end the alert.
const CHILD_REPORTED_MILLIS: u64 = 86_400_000;

/// The version of the archive format that a leader writes.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Format {
    V1 = 1,
    V2 = 2,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Record {
    /// Shows that writes work again, before a capture is spent on finding out.
    Probe {
        nonce: u64,
    },
    /// A verification of the latest state succeeded.
    Passed {
        millis: u64,
        revision: i64,
    },
    /// A verification failed, at the segment with this nonce. For damage that a listing shows, and
    /// that may be undone, the nonce is inverted or zero.
    Failed {
        millis: u64,
        nonce: u64,
    },
    /// At this time, the cluster left the timeline `parent`, because that has writes which the cluster lacks.
    Child {
        millis: u64,
        parent: u64,
    },
    Claim(Claim, Format),
}

impl Record {
    /// The name within the timeline.
    #[must_use]
    pub fn name(self) -> String {
        match self {
            Self::Probe { nonce } => format!("{DIRECTORY}/access-{nonce:016x}"),
            Self::Passed { millis, revision } => format!("{DIRECTORY}/check-{millis}-passed-{revision}"),
            Self::Failed { millis, nonce } => format!("{DIRECTORY}/check-{millis}-failed-{nonce:016x}"),
            Self::Child { millis, parent } => format!("{DIRECTORY}/child-{millis}-{parent:016x}"),
            Self::Claim(Claim { term, nonce }, format) => {
                format!("{}-{nonce:016x}-{}", Self::before_claims(term), format as u8)
            }
        }
    }

    /// A name that sorts before the claims of this and all later terms, and after all other records.
    #[must_use]
    pub fn before_claims(term: u64) -> String {
        format!("{DIRECTORY}/claim-{term:020}")
    }

    /// The inverse of [`Self::name`].
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let hex = |digits| u64::from_str_radix(digits, 16).ok();
        let record = match name.split(['/', '-']).collect::<Vec<_>>()[1..] {
            ["access", nonce] => Self::Probe { nonce: hex(nonce)? },
            ["check", millis, "passed", revision] => {
                Self::Passed { millis: millis.parse().ok()?, revision: revision.parse().ok()? }
            }
            ["check", millis, "failed", nonce] => Self::Failed { millis: millis.parse().ok()?, nonce: hex(nonce)? },
            ["child", millis, parent] => Self::Child { millis: millis.parse().ok()?, parent: hex(parent)? },
            ["claim", term, nonce, format] => {
                let format = if format == "1" { Format::V1 } else { Format::V2 };
                Self::Claim(Claim { term: term.parse().ok()?, nonce: hex(nonce)? }, format)
            }
            _ => return None,
        };
        (record.name() == name).then_some(record)
    }
}

/// The listed records of a timeline, each with its time by the storage's clock, oldest first.
#[derive(Clone, Debug, Default)]
pub struct Records(Vec<(Record, u64)>);

impl Records {
    #[must_use]
    pub fn new(mut records: Vec<(Record, u64)>) -> Self {
        records.sort_by_cached_key(|(record, stored_millis)| (*stored_millis, record.name()));
        Self(records)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Record> {
        self.0.iter().map(|(record, _)| *record)
    }

    #[must_use]
    pub fn stored_millis(&self, record: Record) -> Option<u64> {
        self.0.iter().find(|(other, _)| *other == record).map(|(_, millis)| *millis)
    }

    pub fn claims(&self) -> impl Iterator<Item = Claim> {
        self.iter().filter_map(|record| if let Record::Claim(claim, _) = record { Some(claim) } else { None })
    }

    /// The format to write. `legacy` is the claim of format 1, and `peers` has what each peer supports, if known.
    /// A peer that is down keeps the timeline in its format.
    #[must_use]
    pub fn format(&self, legacy: Option<Claim>, peers: &[Option<Format>]) -> Format {
        let claims = self.iter().filter_map(|record| match record {
            Record::Claim(claim, format) => Some((claim.term, format)),
            _ => None,
        });
        let current = claims.chain(legacy.map(|claim| (claim.term, Format::V1))).max().map(|(_, format)| format);
        peers.iter().filter_map(|format| format.or(current)).min().unwrap_or(Format::V2)
    }

    #[must_use]
    pub fn verified_millis(&self) -> Option<u64> {
        self.iter()
            .rev()
            .find_map(|record| if let Record::Passed { millis, .. } = record { Some(millis) } else { None })
    }

    /// When the last verification failed, by the storage's clock. `None` if it passed, and not in the future.
    #[must_use]
    pub fn failed_millis(&self, now_millis: u64) -> Option<u64> {
        let (last, millis) = self.0.iter().rfind(|(record, millis)| match record {
            Record::Passed { .. } => millis.saturating_sub(now_millis) <= FAR_MILLIS,
            other => matches!(other, Record::Failed { .. }),
        })?;
        matches!(last, Record::Failed { .. }).then_some(*millis)
    }

    /// When a verification last found damage that none had found before, by the storage's clock.
    #[must_use]
    pub fn new_damage_millis(&self) -> Option<u64> {
        let mut known = BTreeSet::new();
        let new =
            self.0.iter().filter(|(record, _)| matches!(record, Record::Failed { nonce, .. } if known.insert(*nonce)));
        new.map(|(_, millis)| *millis).max()
    }

    /// Whether the cluster has recently left a timeline that has writes which it lacks.
    #[must_use]
    pub fn has_left_writes_behind(&self, now_millis: u64) -> bool {
        let is_recent = |millis: u64| millis.abs_diff(now_millis) < CHILD_REPORTED_MILLIS;
        self.iter().any(|record| matches!(record, Record::Child { millis, .. } if is_recent(millis)))
    }

    /// The nonces of the segments that have failed a verification.
    #[must_use]
    pub fn corrupt_segments(&self) -> Vec<u64> {
        self.iter()
            .filter_map(|record| if let Record::Failed { nonce, .. } = record { Some(nonce) } else { None })
            .collect()
    }

    /// The names of the records that the leader of `term` may delete.
    #[must_use]
    pub fn expired(&self, catalog: &Catalog, term: u64) -> Vec<String> {
        let (mut claims, mut passed) = (0, 0);
        let is_expired = |record: &Record| match *record {
            Record::Probe { .. } => true,
            Record::Child { .. } => false,
            Record::Passed { .. } => {
                passed += 1;
                KEPT < passed
            }
            Record::Failed { nonce, .. } => {
                0 < passed && catalog.segments().all(|segment| segment.nonce != nonce && segment.nonce != !nonce)
            }
            Record::Claim(claim, _) => {
                claims += 1;
                KEPT < claims && claim.term < term
            }
        };
        self.iter().rev().filter(is_expired).map(Record::name).collect()
    }
}
