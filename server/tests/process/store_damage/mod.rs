//! Damages real LMDB and WAL files, of stopped and of running members. No client and no backup may see wrong data.
//!
//! `make store-damage` runs the long random campaign; the default is a small sample.

mod campaign;
mod cluster;
mod dataset;
mod history;
mod passes;
mod single;
mod values;
mod wal;

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use detcd_proto::etcdserverpb as pb;

use crate::cluster::{Cluster, Node};
use crate::member::TestDir;

/// With these flags, the WAL soon stops reaching back to the first entry, so it cannot rebuild the store.
const SHORT_WAL: [&str; 1] = ["--snapshot-count=5"];

fn store_file(test_dir: &TestDir) -> PathBuf {
    test_dir.data_dir().join("member/lmdb/data.mdb")
}

/// Overwrites every occurrence of `original` in place, so that a running member sees the change.
pub(crate) fn replace_in_store(test_dir: &TestDir, original: &str, replacement: &str) {
    let file = File::options().read(true).write(true).open(store_file(test_dir)).unwrap();
    let mut bytes = vec![0; 1 << 20];
    let length = file.read_at(&mut bytes, 0).unwrap();
    let offsets: Vec<usize> = (0..length).filter(|offset| bytes[*offset..].starts_with(original.as_bytes())).collect();
    assert!(!offsets.is_empty(), "{original:?} is not in the store");
    offsets.into_iter().for_each(|offset| file.write_all_at(replacement.as_bytes(), offset as u64).unwrap());
}

/// Gets all earlier writes into each member's store file, on pages that later commits do not rewrite.
async fn commit_to_stable_pages(cluster: &Cluster) {
    for node in &cluster.nodes {
        // These rows fill the page of the earlier ones. A commit that copied it could otherwise undo a test's damage.
        for _ in 0..10 {
            node.put("other", &detcd_tests::incompressible(1000)).await;
        }
        let last = format!("last-of-{}", node.test_dir.client_port);
        node.put("last", &last).await;
        // A defragmentation does not commit the open batch.
        wait_for_commit(node, last.as_bytes()).await;
        node.maintenance().defragment(pb::DefragmentRequest {}).await.unwrap();
    }
}

/// Waits until the store file has these bytes, and returns their offset.
async fn wait_for_commit(node: &Node, bytes: &[u8]) -> u64 {
    for _ in 0..600 {
        let file = std::fs::read(store_file(&node.test_dir)).unwrap();
        if let Some(offset) = file.windows(bytes.len()).position(|window| window == bytes) {
            return offset as u64;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    panic!("the write was never committed");
}
