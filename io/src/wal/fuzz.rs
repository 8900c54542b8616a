//! Fuzz target that treats arbitrary bytes as WAL segments. The regular tests call it too.
//!
//! It checks that opening and repairing always terminate without a panic, in a WAL or a typed error. A WAL that opened
//! must reopen with the same content, accept writes and retain them.

use std::path::Path;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use detcd_core::ids::{Index, Term};
use detcd_core::raft::{Entry, EntryKind, HardState, LogPosition, Sync, Write};

use super::fuzz_log::WalBuilder;
use super::{Options, SegmentName, Wal, WalError, snapshot_records};
use crate::disk::{Disk, MemoryDisk};
use crate::fault::Fault;

/// The result of opening the input as a WAL.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// The WAL opened, possibly after repair.
    Opened {
        /// Number of entries after the newest snapshot record.
        entries: usize,
        /// Whether a torn tail was truncated.
        was_repaired: bool,
    },
    /// The WAL was rejected with this error message.
    Refused(String),
}

const DIR: &str = "wal";
const SEGMENT_BYTES: u64 = 4096;

/// Opens `input` three ways: as one segment, split into two segments, and as instructions for building a WAL with valid
/// checksums. Returns the outcome of the first.
///
/// # Panics
///
/// If a WAL that opened loses its content, which indicates a bug.
#[must_use]
pub fn decode_and_repair(input: &[u8]) -> Outcome {
    let outcome = open_and_extend(&[input]);
    let (first, second) = input.split_at(input.len() / 16 * 8);
    let _ = open_and_extend(&[first, second]);
    let _ = open_and_extend(&[&WalBuilder::from_input(input).into_bytes()]);
    outcome
}

/// Runs a future that completes on its first poll, as operations on a [`MemoryDisk`] do.
///
/// # Panics
///
/// If the future is pending.
pub fn ready<F: Future>(future: F) -> F::Output {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("in-memory disk operations never block"),
    }
}

fn open_and_extend(files: &[&[u8]]) -> Outcome {
    let disk = MemoryDisk::new();
    for (seq, bytes) in files.iter().enumerate() {
        let name = SegmentName { seq: seq as u64, index: Index(seq as u64) };
        disk.put(&Path::new(DIR).join(name.to_string()), bytes.to_vec());
    }
    match ready(append_and_reopen(&disk)) {
        Ok(outcome) => outcome,
        Err(error) => Outcome::Refused(error.to_string()),
    }
}

async fn append_and_reopen(disk: &MemoryDisk) -> Result<Outcome, WalError> {
    let options = Options { segment_bytes: SEGMENT_BYTES, ..Options::new(DIR) };
    let start =
        snapshot_records(disk, &options.dir).await?.pop().map_or(LogPosition::ZERO, |snapshot| snapshot.position);
    let files_before = file_count(disk).await?;
    let was_repaired =
        matches!(Wal::open(disk.clone(), options.clone(), start).await, Err(error) if error.is_repairable());
    let (mut wal, recovered) = Wal::open_repairing(disk.clone(), options.clone(), start, None).await?;
    if was_repaired {
        assert!(files_before < file_count(disk).await?, "repair must keep a backup copy");
    }

    let last = recovered.entries.last().map_or(start.index, |entry| entry.index);
    if last.0 > u64::MAX / 2 {
        return Ok(Outcome::Opened { entries: recovered.entries.len(), was_repaired });
    }
    let entry = Entry { term: Term(1), index: last.next(), kind: EntryKind::Normal, payload: Bytes::from_static(b"x") };
    let hard_state = HardState { term: Term(9), vote: None, commit: start.index };
    let write =
        Write { snapshot: None, entries: vec![entry.clone()], hard_state: Some(hard_state), sync: Sync::Required };
    wal.append(&write);
    wal.cut_if_full().await?;
    wal.sync().await?;
    drop(wal);

    let (_, reopened) = Wal::open(disk.clone(), options, start).await.expect("failed to reopen the WAL");
    assert_eq!(reopened.hard_state, hard_state);
    assert_eq!(reopened.entries.last(), Some(&entry));
    assert_eq!(reopened.entries[..reopened.entries.len() - 1], recovered.entries[..]);
    Ok(Outcome::Opened { entries: recovered.entries.len(), was_repaired })
}

async fn file_count(disk: &MemoryDisk) -> Result<usize, WalError> {
    let dir = Path::new(DIR);
    Ok(disk.list(dir).await.map_err(Fault::disk("list", dir))?.len())
}
