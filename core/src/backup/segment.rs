//! Segments and the names of their objects. A listing alone describes a timeline, so members need no decryption key.

use alloc::format;
use alloc::string::String;

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum SegmentKind {
    /// The key history after a revision, and the state of all other tables.
    Changes,
    /// The whole store.
    Snapshot,
}

impl SegmentKind {
    /// The directory of these segments within a timeline.
    #[must_use]
    pub const fn directory(self) -> &'static str {
        match self {
            Self::Changes => "changes",
            Self::Snapshot => "snapshots",
        }
    }

    /// A name that sorts before those of all segments at or after this Raft index.
    #[must_use]
    pub fn name_before(self, index: u64) -> String {
        format!("{}/{index:020}", self.directory())
    }
}

/// One upload, read from one consistent view of the store. Segments sort in the order of the history.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Segment {
    /// The applied Raft index of the view.
    pub index: u64,
    pub kind: SegmentKind,
    /// A Unix time by which the view existed.
    pub millis: u64,
    /// The revision that the changes follow. Zero for a snapshot.
    pub after: i64,
    /// The revision of the view.
    pub revision: i64,
    /// A salted hash of the last row of `revision`, which distinguishes diverged histories.
    pub fingerprint: u64,
    /// Random, so that no upload overwrites another.
    pub nonce: u64,
    /// The nonce of the segment to which the leases, users and roles are relative, if they are not stored whole.
    pub base: Option<u64>,
    /// The number of objects. They are uploaded in order.
    pub parts: u32,
}

impl Segment {
    /// The name of an object within the timeline. Parts count from one.
    #[must_use]
    pub fn name(&self, part: u32) -> String {
        let Self { index, kind, millis, after, revision, fingerprint, nonce, base, parts } = *self;
        let base = base.map(|base| format!("-{base:016x}")).unwrap_or_default();
        let start = kind.name_before(index);
        format!("{start}-{millis}-{after}-{revision}-{fingerprint:016x}-{nonce:016x}{base}.{part}of{parts}")
    }

    /// The inverse of [`Self::name`].
    #[must_use]
    pub fn parse(name: &str) -> Option<(Self, u32)> {
        let mut fields = name.split(['/', '-', '.']);
        let directory = fields.next()?;
        let (part, parts) = fields.next_back()?.split_once("of")?;
        let segment = Self {
            kind: [SegmentKind::Changes, SegmentKind::Snapshot]
                .into_iter()
                .find(|kind| kind.directory() == directory)?,
            index: fields.next()?.parse().ok()?,
            millis: fields.next()?.parse().ok()?,
            after: fields.next()?.parse().ok()?,
            revision: fields.next()?.parse().ok()?,
            fingerprint: u64::from_str_radix(fields.next()?, 16).ok()?,
            nonce: u64::from_str_radix(fields.next()?, 16).ok()?,
            base: fields.next().and_then(|base| u64::from_str_radix(base, 16).ok()),
            parts: parts.parse().ok()?,
        };
        let part = part.parse().ok().filter(|part| (1..=segment.parts).contains(part))?;
        (segment.name(part) == name).then_some((segment, part))
    }

    #[must_use]
    pub fn is_snapshot(&self) -> bool {
        self.kind == SegmentKind::Snapshot
    }
}
