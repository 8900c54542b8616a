//! Damages real LMDB and WAL files, of stopped and of running members. No client and no backup may see wrong data.
//!
//! `make store-damage` runs the long random campaign; the default is a small sample.

mod campaign;
mod cluster;
mod dataset;
mod single;
mod values;
mod wal;

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use crate::member::TestDir;

/// With these flags, the WAL soon stops reaching back to the first entry, so it cannot rebuild the store.
const SHORT_WAL: [&str; 1] = ["--snapshot-count=5"];

fn store_file(test_dir: &TestDir) -> PathBuf {
    test_dir.data_dir().join("member/lmdb/data.mdb")
}

/// Overwrites every occurrence of `original` in place, so that a running member sees the change.
fn replace_in_store(test_dir: &TestDir, original: &str, replacement: &str) {
    let file = File::options().read(true).write(true).open(store_file(test_dir)).unwrap();
    let mut bytes = vec![0; 1 << 20];
    let length = file.read_at(&mut bytes, 0).unwrap();
    let offsets: Vec<usize> = (0..length).filter(|offset| bytes[*offset..].starts_with(original.as_bytes())).collect();
    assert!(!offsets.is_empty(), "{original:?} is not in the store");
    offsets.into_iter().for_each(|offset| file.write_all_at(replacement.as_bytes(), offset as u64).unwrap());
}
