//! Fuzz entry point that reads arbitrary bytes as a bbolt file. Tests on the stable toolchain call it too.
//!
//! Invariants checked for every input:
//! - Reading terminates without a panic, with either rows or an error that gives the offset.
//! - Rows are sorted, and there are no more of them than the input can hold.
//! - Writing the rows to a new file and reading them back gives the same rows.
//!
//! A meta page with a bad checksum is rejected at once. The input is therefore tried as is, and then with valid meta
//! pages patched in for a large and a small page size.

use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::page::{ELEMENT_BYTES, HEADER_BYTES};
use super::read::Reader;
use super::write::Writer;
use super::{MAGIC, META_BYTES, VERSION, checksum};
use crate::disk::{Access, Disk, MemoryDisk};
use crate::fault::Fault;
use crate::wal::fuzz::ready;

/// The result of reading the input.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// The input is a valid database.
    Read {
        /// Number of buckets.
        buckets: usize,
        /// Total number of rows.
        rows: usize,
    },
    /// The input was rejected with this operator-facing message.
    Refused(String),
}

/// Buckets and their rows, in file order.
pub(crate) type Contents = Vec<(Bytes, Vec<(Bytes, Bytes)>)>;

/// Checks the input and its patched variants. Returns the outcome for the unmodified input.
///
/// # Panics
/// If one of the module's invariants is violated, which is a bug.
#[must_use]
pub fn read(bytes: &[u8]) -> Outcome {
    let outcome = check(bytes.to_vec());
    for page_bytes in [4096, 1024] {
        let _ = check(with_valid_metas(bytes, page_bytes));
    }
    outcome
}

/// Returns a copy with valid meta pages patched in, as far as the input is long enough for them.
pub(crate) fn with_valid_metas(bytes: &[u8], page_bytes: usize) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    let pages = (bytes.len() / page_bytes) as u64;
    for offset in [HEADER_BYTES, page_bytes + HEADER_BYTES] {
        let Some(meta) = bytes.get_mut(offset..offset + META_BYTES) else { continue };
        meta[..4].copy_from_slice(&MAGIC.to_le_bytes());
        meta[4..8].copy_from_slice(&VERSION.to_le_bytes());
        meta[8..12].copy_from_slice(&(page_bytes as u32).to_le_bytes());
        meta[40..48].copy_from_slice(&pages.to_le_bytes());
        let sum = checksum(&meta[..56]);
        meta[56..].copy_from_slice(&sum.to_le_bytes());
    }
    bytes
}

fn check(bytes: Vec<u8>) -> Outcome {
    let len = bytes.len();
    let contents = match read_contents(bytes) {
        Ok(contents) => contents,
        Err(Fault::Corrupt { file, offset, cause }) => {
            assert_eq!(file, Path::new("db"));
            assert!(offset <= u64::MAX / 2, "{cause}");
            return Outcome::Refused(cause);
        }
        Err(fault) => panic!("an in-memory file can only fail as corrupt: {fault}"),
    };
    let rows = contents.iter().map(|(_, rows)| rows.len()).sum::<usize>();
    assert!(contents.is_sorted_by(|(one, _), (next, _)| one < next));
    assert!(contents.iter().all(|(_, rows)| rows.is_sorted_by(|(one, _), (next, _)| one < next)));
    // Two buckets may share one tree, so the bound on rows holds per bucket.
    assert!(contents.iter().all(|(_, rows)| rows.len() <= len / ELEMENT_BYTES));
    let outcome = Outcome::Read { buckets: contents.len(), rows };
    assert_eq!(
        read_contents(write_contents(&contents)).expect("the written file must be readable"),
        contents,
        "round trip changed the rows"
    );
    outcome
}

pub(crate) fn read_contents(bytes: Vec<u8>) -> Result<Contents, Fault> {
    let disk = MemoryDisk::new();
    let path = PathBuf::from("db");
    disk.put(&path, bytes);
    ready(async {
        let reader =
            Reader::open(disk.open(&path, Access::Read).await.expect("the file was just created"), path).await?;
        let mut contents = Contents::new();
        for bucket in reader.buckets().await? {
            let mut cursor = reader.rows(&bucket);
            let mut rows = Vec::new();
            while let Some(row) = cursor.next().await? {
                rows.push(row);
            }
            contents.push((bucket.name.clone(), rows));
        }
        Ok(contents)
    })
}

/// Encodes these buckets as a bbolt file.
pub(crate) fn write_contents(contents: &Contents) -> Vec<u8> {
    let mut writer = Writer::new();
    for (name, rows) in contents {
        writer.bucket(name);
        for (key, value) in rows {
            writer.row(key, value);
        }
    }
    let finished = writer.finish();
    let (offset, pages) = writer.take();
    let mut file = finished.metas;
    file.resize(usize::try_from(offset).expect("a small file"), 0);
    file.extend(pages);
    file
}
