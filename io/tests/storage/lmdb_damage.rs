//! Tests LMDB files that are truncated or have corrupt meta pages. Each must be rejected with the offset or be
//! readable, and must never crash the process.

use std::fs;
use std::ops::Bound;
use std::path::Path;

use detcd_core::ids::{Index, Revision, Term};
use detcd_core::mvcc::KeyValue;
use detcd_io::Fault;
use detcd_io::disk::RealDisk;
use detcd_io::store::backend::{Backend, ScanRange, Visit};
use detcd_io::store::batch::{Applied, Batch, Change, Row};
use detcd_io::store::buckets::Bucket;
use detcd_io::store::lmdb::Lmdb;
use detcd_io::store::lmdb::pages::PageFile;
use detcd_io::store::meta;
use detcd_io::wal::fuzz::ready;

/// Page size on the machines that run the tests.
const PAGE_BYTES: usize = 4096;
/// Size of a page header plus the meta record that follows it.
const META_BYTES: usize = 16 + 136;

/// Returns the file of a store with rows in several tables, written in several transactions.
fn sample() -> Vec<u8> {
    let directory = tempfile::tempdir().unwrap();
    let lmdb = Lmdb::open(directory.path()).unwrap();
    for main in 2_i64..8 {
        let mut batch = Batch { applied: Applied { index: Index(main as u64), term: Term(1) }, ..Batch::default() };
        let kv = KeyValue {
            key: "k".into(),
            value: detcd_tests::incompressible(900).into(),
            modified: main,
            ..KeyValue::default()
        };
        batch.push_row(Row { revision: Revision::new(main, 0), change: Change::Put(kv) });
        batch.tables.insert((Bucket::Cluster, "clusterVersion".into()), Some("3.7.0".into()));
        ready(lmdb.commit(&batch)).unwrap();
    }
    drop(lmdb);
    let mut bytes = fs::read(directory.path().join("data.mdb")).unwrap();
    // Drop the preallocated space after the last page.
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    bytes.truncate(used.next_multiple_of(PAGE_BYTES));
    bytes
}

/// Opens a file with this content and counts its rows. Returns `None` if it is rejected.
fn open_and_scan(directory: &Path, bytes: &[u8]) -> Option<usize> {
    fs::write(directory.join("data.mdb"), bytes).unwrap();
    let lmdb = match Lmdb::open(directory) {
        Ok(lmdb) => lmdb,
        Err(Fault::StoreCorrupt { .. }) => {
            assert_eq!(fs::read(directory.join("data.mdb")).unwrap(), bytes, "a rejected file is unchanged");
            return None;
        }
        Err(Fault::Store { .. } | Fault::Disk { .. }) => return None,
        Err(other) => panic!("{other}"),
    };
    let mut rows = 0;
    for bucket in Bucket::ALL {
        let whole_bucket = ScanRange { bucket, start: Bound::Unbounded, end: Bound::Unbounded };
        // Corruption beyond the meta pages may surface here as an error.
        let _ = lmdb.scan(whole_bucket, &mut |_, _| {
            rows += 1;
            Visit::Continue
        });
    }
    Some(rows)
}

#[test]
fn truncated_file_is_rejected_before_mapping() {
    let bytes = sample();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data.mdb");
    let rows = open_and_scan(directory.path(), &bytes).expect("the whole file opens");
    assert!(rows > 6);
    fs::write(&path, &bytes).unwrap();
    let file = fs::File::options().write(true).open(&path).unwrap();
    let lengths = (1..=2 * PAGE_BYTES).chain((2 * PAGE_BYTES..bytes.len()).step_by(512));
    for length in lengths.rev() {
        file.set_len(length as u64).unwrap();
        match meta::check(&path).and_then(|_| PageFile::open(&path)?.check_length()) {
            Err(Fault::StoreCorrupt { cause, .. }) => assert!(cause.starts_with(path.to_str().unwrap()), "{cause}"),
            other => panic!("a file of {length} bytes out of {} was accepted: {other:?}", bytes.len()),
        }
    }
}

#[test]
fn corrupt_meta_page_is_rejected_or_harmless() {
    let bytes = sample();
    let directory = tempfile::tempdir().unwrap();
    let (mut refused, mut harmless) = (0, 0);
    // Only a sample, because each open costs an fsync. It hits different bytes and bits of each field in both pages.
    for offset in (0..META_BYTES).step_by(3).chain((PAGE_BYTES..PAGE_BYTES + META_BYTES).step_by(3)) {
        let mut corrupted = bytes.clone();
        corrupted[offset] ^= [0xff, 0x01, 0x80][offset / 3 % 3];
        match open_and_scan(directory.path(), &corrupted) {
            Some(_) => harmless += 1,
            None => refused += 1,
        }
    }
    // Most bytes are not needed for opening: statistics, the map address, and the older meta page.
    assert!(refused > 10 && harmless > 10, "{refused} refused, {harmless} harmless");
}

#[test]
fn invalid_root_page_is_rejected() {
    let bytes = sample();
    let directory = tempfile::tempdir().unwrap();
    let u64_at = |offset: usize| u64::from_ne_bytes(bytes[offset..offset + 8].try_into().unwrap());
    // The transaction ID selects the current meta page. The main tree's root is the last field of its record.
    let newest = if u64_at(16 + 128) < u64_at(PAGE_BYTES + 16 + 128) { PAGE_BYTES } else { 0 };
    let root = u64_at(newest + 16 + 112);
    let mut corrupted = bytes.clone();
    let other = root - 1;
    corrupted[newest + 16 + 112..newest + 16 + 120].copy_from_slice(&other.to_ne_bytes());
    corrupted[other as usize * PAGE_BYTES + 10..other as usize * PAGE_BYTES + 12].copy_from_slice(&[4, 0]);
    assert_eq!(open_and_scan(directory.path(), &corrupted), None, "an overflow page is not a root");
    let mut corrupted = bytes;
    corrupted[root as usize * PAGE_BYTES] ^= 1;
    assert_eq!(open_and_scan(directory.path(), &corrupted), None, "the root has the wrong page number");
}

/// A member maps a store that is marked corrupt only after these checks, so they must stop whatever crashes LMDB.
#[test]
fn file_that_passes_the_page_checks_is_safe_to_read_and_write() {
    let (bytes, directory) = (sample(), tempfile::tempdir().unwrap());
    let (path, mut refused, mut accepted) = (directory.path().join("data.mdb"), 0, 0);
    let is_structure = |offset: &usize| offset % PAGE_BYTES < 24 || bytes[*offset] != 0 && bytes[*offset] != 7;
    for offset in (2 * PAGE_BYTES..bytes.len()).filter(is_structure).step_by(5) {
        let mut corrupted = bytes.clone();
        corrupted[offset] ^= [0xff, 0x01, 0x80][offset % 3];
        fs::write(&path, corrupted).unwrap();
        let check = || {
            let mut pages = PageFile::open(&path)?;
            pages.check_tables().and_then(|()| pages.check_free_list())
        };
        if check().is_err() {
            refused += 1;
        } else if let Ok(lmdb) = Lmdb::open_on(RealDisk { skips_fsync: true }, directory.path()) {
            Bucket::ALL
                .into_iter()
                .for_each(|bucket| drop(lmdb.scan(ScanRange::all(bucket), &mut |_, _| Visit::Continue)));
            drop(ready(lmdb.commit(&Batch::default())));
            accepted += 1;
        }
    }
    assert!(refused > 10 && accepted > 10, "{refused} refused, {accepted} accepted");
}

/// LMDB would copy 65 kB of such a page into a buffer of 4 kB.
#[test]
fn commit_copies_only_pages_that_a_start_has_checked() {
    let (bytes, directory) = (sample(), tempfile::tempdir().unwrap());
    let (path, mut refused) = (directory.path().join("data.mdb"), 0);
    let mut batch = Batch { applied: Applied { index: Index(8), term: Term(1) }, ..Batch::default() };
    let kv = KeyValue { key: "k".into(), modified: 8, ..KeyValue::default() };
    batch.push_row(Row { revision: Revision::new(8, 0), change: Change::Put(kv) });
    batch.tables.insert((Bucket::Cluster, "clusterVersion".into()), Some("3.8.0".into()));
    for page in 2..bytes.len() / PAGE_BYTES {
        let mut corrupted = bytes.clone();
        corrupted[page * PAGE_BYTES + 12..][..2].copy_from_slice(&0xff00_u16.to_ne_bytes());
        fs::write(&path, corrupted).unwrap();
        if PageFile::open(&path).and_then(PageFile::check_rewritten_pages).is_err() {
            refused += 1;
            continue;
        }
        let lmdb = Lmdb::open_on(RealDisk { skips_fsync: true }, directory.path()).unwrap();
        ready(lmdb.commit(&batch)).unwrap();
    }
    assert!(refused > 0);
}

#[test]
fn lock_file_is_fully_allocated() {
    use std::os::unix::fs::MetadataExt as _;
    let directory = tempfile::tempdir().unwrap();
    let _store = Lmdb::open(directory.path()).unwrap();
    let lock = fs::metadata(directory.path().join("lock.mdb")).unwrap();
    // With a hole in the file, LMDB's write through its memory map would kill the process on a full disk.
    assert!(lock.len() <= lock.blocks() * 512, "{} bytes in {} blocks", lock.len(), lock.blocks());
    assert_eq!(lock.len(), 128 + 64 * 512, "LMDB must not extend the lock file");
}
