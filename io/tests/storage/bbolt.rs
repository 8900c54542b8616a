//! Tests the bbolt reader and writer against each other, against files that etcd wrote, and against corruption.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use detcd_io::bbolt::read::Reader;
use detcd_io::bbolt::write::Writer;
use detcd_io::disk::{Access, Disk as _, MemoryDisk};
use detcd_io::fault::Fault;
use proptest::prelude::*;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;
type Buckets = BTreeMap<Vec<u8>, Rows>;
/// Buckets and rows in file order.
type OrderedBuckets = Vec<(Bytes, Vec<(Bytes, Bytes)>)>;

fn ready<F: Future>(future: F) -> F::Output {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("in-memory disk operations never block"),
    }
}

fn write(buckets: &Buckets, flush_bytes: usize) -> Vec<u8> {
    let mut writer = Writer::new();
    let mut file: Vec<u8> = Vec::new();
    let mut flush = |writer: &mut Writer| {
        let (offset, bytes) = writer.take();
        let start = usize::try_from(offset).unwrap();
        file.resize(file.len().max(start + bytes.len()), 0);
        file[start..start + bytes.len()].copy_from_slice(&bytes);
    };
    for (name, rows) in buckets {
        writer.bucket(name);
        for (key, value) in rows {
            writer.row(key, value);
            if flush_bytes <= writer.pending_bytes() {
                flush(&mut writer);
            }
        }
    }
    let finished = writer.finish();
    flush(&mut writer);
    file[..finished.metas.len()].copy_from_slice(&finished.metas);
    assert_eq!(file.len() as u64, finished.size_bytes);
    file
}

/// Reads all buckets and rows in file order.
fn read(bytes: Vec<u8>) -> Result<OrderedBuckets, Fault> {
    let disk = MemoryDisk::new();
    let path = PathBuf::from("db");
    disk.put(&path, bytes);
    ready(async {
        let reader = Reader::open(disk.open(&path, Access::Read).await.unwrap(), path).await?;
        let mut buckets = Vec::new();
        for bucket in reader.buckets().await? {
            let (mut cursor, mut rows) = (reader.rows(&bucket), Vec::new());
            while let Some(row) = cursor.next().await? {
                rows.push(row);
            }
            buckets.push((bucket.name.clone(), rows));
        }
        Ok(buckets)
    })
}

fn to_map(buckets: OrderedBuckets) -> Buckets {
    let rows =
        |rows: Vec<(Bytes, Bytes)>| rows.into_iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
    buckets.into_iter().map(|(name, entries)| (name.to_vec(), rows(entries))).collect()
}

/// Rows whose values range from empty to several pages.
fn any_rows() -> impl Strategy<Value = Rows> {
    let value = prop_oneof![
        6 => prop::collection::vec(any::<u8>(), 0..40),
        2 => prop::collection::vec(any::<u8>(), 200..1500),
        1 => prop::collection::vec(any::<u8>(), 3000..13_000),
    ];
    prop::collection::btree_map(prop::collection::vec(any::<u8>(), 1..30), value, 0..120)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    #[test]
    fn buckets_round_trip(
        buckets in prop::collection::btree_map(prop::collection::vec(any::<u8>(), 1..12), any_rows(), 0..5),
        flush_bytes in 1_usize..30_000,
    ) {
        prop_assert_eq!(to_map(read(write(&buckets, flush_bytes)).unwrap()), buckets);
    }

    /// Whatever bytes are changed, reading terminates with rows or an error.
    #[test]
    fn corruption_is_reported_or_harmless(rows in any_rows(), mutations in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4)) {
        let mut file = write(&[(b"key".to_vec(), rows)].into(), usize::MAX);
        for (offset, byte) in mutations {
            let offset = offset.index(file.len());
            file[offset] = byte;
        }
        if let Err(fault) = read(file) {
            prop_assert!(matches!(fault, Fault::Corrupt { .. }), "{}", fault);
        }
    }
}

#[test]
fn multi_level_tree_round_trips() {
    let rows: Rows = (0_u32..60_000).map(|number| (number.to_be_bytes().to_vec(), vec![b'v'; 40])).collect();
    let buckets: Buckets = [(b"key".to_vec(), rows)].into();
    let file = write(&buckets, 1 << 20);
    assert_eq!(to_map(read(file).unwrap()), buckets);
}

fn golden(name: &str) -> Vec<u8> {
    std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/bbolt").join(name)).unwrap()
}

/// The hash that `etcdutl snapshot status` reports: a CRC over the bucket names and all rows.
fn status_hash(buckets: &[(Bytes, Vec<(Bytes, Bytes)>)]) -> u32 {
    buckets.iter().fold(0, |crc, (name, rows)| {
        let crc = crc32c::crc32c_append(crc, name);
        rows.iter().fold(crc, |crc, (key, value)| crc32c::crc32c_append(crc32c::crc32c_append(crc, key), value))
    })
}

#[test]
fn etcd_files_round_trip() {
    for (name, hash, rows) in FILES {
        let file = golden(name);
        let buckets = read(file.clone()).unwrap();
        let row_count = buckets.iter().find(|(name, _)| name.as_ref() == b"key").unwrap().1.len();
        assert_eq!((status_hash(&buckets), row_count), (hash, rows), "{name}");
        let rewritten = read(write(&to_map(buckets.clone()), usize::MAX)).unwrap();
        assert_eq!(rewritten, buckets, "{name}");
        // One valid meta page is enough. In a snapshot, either will do.
        for meta in [0, 4096] {
            let mut corrupted = file.clone();
            corrupted[meta + 20..meta + 24].fill(0xff);
            assert_eq!(read(corrupted).unwrap(), buckets, "{name}");
        }
    }
}

#[test]
fn invalid_database_errors_name_the_cause() {
    let error_for = |bytes: Vec<u8>| read(bytes).unwrap_err().to_string();
    assert_eq!(
        error_for(vec![]),
        "db is corrupt at byte 0: no valid meta page: not a bbolt database, or both meta pages are corrupt"
    );
    assert_eq!(error_for(vec![0; 100_000]), error_for(vec![]));
    let file = golden(FILES[0].0);
    let short = error_for(file[..file.len() / 4096 * 4096 - 4096].to_vec());
    assert!(short.contains("the file ends before its page"), "{short}");
}

/// A page that references itself as its child would be traversed forever.
#[test]
fn cyclic_tree_is_an_error() {
    let rows: Rows = (0_u32..2_000).map(|number| (number.to_be_bytes().to_vec(), vec![b'v'; 40])).collect();
    let mut file = write(&[(b"key".to_vec(), rows)].into(), usize::MAX);
    let branch = (2..file.len() / 4096).find(|page| file[page * 4096 + 8] == 0x01).unwrap();
    let child = branch * 4096 + 16 + 8;
    file[child..child + 8].copy_from_slice(&(branch as u64).to_le_bytes());
    let message = read(file).unwrap_err().to_string();
    assert!(message.contains("twice") || message.contains("levels"), "{message}");
}

/// Snapshots from etcd 3.7.3, with the hash and key count that `etcdutl snapshot status` reports.
const FILES: [(&str, u32, usize); 2] = [("small.db", 1_434_685_541, 3), ("mixed.db", 2_319_719_367, 74)];
