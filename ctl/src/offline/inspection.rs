//! Checks the rows of a detcd store that may be corrupt, and describes what is lost.

use std::borrow::Cow;
use std::collections::BTreeSet;

use detcd_io::fault::Fault;
use detcd_io::store::buckets::{APPLIED_INDEX, APPLIED_TERM, Bucket, RevisionKey};
use detcd_io::store::checked::Format;
use detcd_io::store::checked::row::{StoredRow, describe};
use detcd_io::store::checked::summary::{Summary, TableDigest};
use detcd_io::store::lmdb::pages::{Found, PageFile};

use crate::text;

/// The most problems that are listed. All are counted.
const PROBLEMS_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct Inspection {
    /// The number of intact rows.
    pub(super) rows: u64,
    pub(super) problems: Vec<String>,
    pub(super) problem_count: usize,
    pub(super) corrupt_tables: BTreeSet<Bucket>,
    /// Whether rows of the history are lost without a trace of the keys that they changed.
    pub(super) has_unknown_losses: bool,
    /// Whether the table of users has any row, intact or not.
    pub(super) has_users: bool,
    /// The store's applied index, if it is known.
    pub(super) applied: Option<u64>,
    pub(super) applied_term: u64,
    /// The applied index of etcd's database, for which `applied` is not set.
    pub(super) database_applied: u64,
    /// The newest revision that has an intact row.
    pub(super) revision: i64,
}

impl Inspection {
    pub(super) fn report(&mut self, problem: String) {
        self.problem_count += 1;
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(problem);
        }
    }
}

/// What a walk of a table found at one position.
pub(super) enum Checked<'a> {
    Intact {
        key: &'a [u8],
        value: Cow<'a, [u8]>,
        checksum: u64,
    },
    /// A history row whose value is corrupt. `user_key` is intact.
    CorruptValue {
        key: &'a [u8],
        user_key: Vec<u8>,
        checksum: u64,
    },
    Lost(String),
}

impl<'a> Checked<'a> {
    pub(super) fn new(format: Format, bucket: Bucket, found: Found<'a>) -> Self {
        let (key, stored) = match found {
            Found::Row { key, stored } if format == Format::V1 => {
                return Self::Intact { key, value: stored.into(), checksum: 0 };
            }
            Found::Row { key, stored } => (key, StoredRow::parse(stored)),
            Found::Unreadable(cause) => return Self::Lost(cause),
        };
        match stored {
            Some(row) if row.is_intact(bucket, key) => Self::Intact { key, value: row.value, checksum: row.checksum },
            Some(ref row) if let Some(head) = row.intact_head(key).filter(|_| bucket == Bucket::Key) => {
                Self::CorruptValue { key, user_key: head.key.into(), checksum: row.checksum }
            }
            Some(_) | None => Self::Lost("a row fails its checksum".to_owned()),
        }
    }
}

pub(super) fn inspect_table(
    pages: &mut PageFile,
    bucket: Bucket,
    summary: Option<&Summary>,
    inspection: &mut Inspection,
) -> Result<(), Fault> {
    let format = pages.format();
    let problems_before = inspection.problem_count;
    let mut digest = TableDigest::default();
    let mut previous = Vec::new();
    let mut has_losses = false;
    // Consecutive losses are reported together, with the rows around them.
    let mut gap: Option<String> = None;
    pages.walk(bucket, &mut |found| {
        inspection.has_users |= bucket == Bucket::AuthUsers;
        let (key, checksum) = match Checked::new(format, bucket, found) {
            Checked::Lost(cause) => {
                has_losses = true;
                gap.get_or_insert(cause);
                return Ok(());
            }
            Checked::Intact { key, value, checksum } => {
                let number = value.as_ref().try_into().ok().map(u64::from_be_bytes);
                match (bucket, key) {
                    (Bucket::Meta, APPLIED_INDEX) => inspection.applied = number,
                    (Bucket::Meta, APPLIED_TERM) => inspection.applied_term = number.unwrap_or(0),
                    (Bucket::Key, _) if let Some((revision, _)) = RevisionKey::parse(key) => {
                        inspection.revision = revision.main
                    }
                    _ => {}
                }
                inspection.rows += 1;
                (key, checksum)
            }
            Checked::CorruptValue { key, user_key, checksum } => {
                let row = describe(bucket, key);
                let user_key = text::one_line(&user_key);
                inspection.report(format!("{row}: corrupt value of key {user_key}"));
                (key, checksum)
            }
        };
        if let Some(cause) = gap.take() {
            inspection.report(describe_gap(bucket, &previous, key, &cause));
        }
        digest.add(checksum);
        key.clone_into(&mut previous);
        Ok(())
    })?;
    if let Some(cause) = gap {
        inspection.report(describe_gap(bucket, &previous, b"", &cause));
    }
    if let Some(Err(Fault::StoreCorrupt { cause, .. })) =
        summary.map(|summary| digest.verify(bucket, summary.digests[bucket.position()]))
    {
        has_losses = true;
        inspection.report(cause);
    }
    inspection.has_unknown_losses |= has_losses && bucket == Bucket::Key;
    if problems_before < inspection.problem_count {
        inspection.corrupt_tables.insert(bucket);
    }
    Ok(())
}

/// An empty key stands for the start or the end of the table.
fn describe_gap(bucket: Bucket, after: &[u8], before: &[u8], cause: &str) -> String {
    let name = |key: &[u8]| match RevisionKey::parse(key).filter(|_| bucket == Bucket::Key) {
        Some((revision, _)) => format!("revision {}", revision.main),
        None => format!("row {}", key.escape_ascii()),
    };
    let position = match (after, before) {
        (b"", b"") => "all rows are lost".to_owned(),
        (b"", _) => format!("rows are lost before {}", name(before)),
        (_, b"") => format!("rows are lost after {}", name(after)),
        _ => format!("rows are lost between {} and {}", name(after), name(before)),
    };
    format!("table {}: {position}: {cause}", bucket.name())
}
