//! Helpers for reading the golden databases that etcd wrote.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use detcd_ctl::offline::{block_on, database};
use detcd_io::disk::RealDisk;

type Rows = BTreeMap<(Vec<u8>, Vec<u8>), Vec<u8>>;

pub(crate) fn golden(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden").join(path)
}

/// All rows of a database file, by bucket and key.
pub(crate) fn rows(path: &Path) -> Rows {
    let mut rows = Rows::new();
    block_on(database::read(&RealDisk::default(), path, &mut |bucket, key, value| {
        rows.insert((bucket.to_vec(), key.to_vec()), value.to_vec());
        Ok(())
    }))
    .unwrap();
    rows
}
