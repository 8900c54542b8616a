//! The oracle for writes across a recovery. The cluster has every acknowledged write, except those that no readable
//! volume had at the time of forcing. Each of those remains on every volume that had it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use detcd_io::store::buckets::Bucket;

use super::{Invariant, Violation};
use crate::machine::disk::image::Node;
use crate::machine::{DATA_DIR, Machine};

/// Each write has a key of its own.
pub(crate) type Writes = BTreeSet<u32>;

pub(crate) fn key(number: u32) -> String {
    format!("key-{number:06}")
}

/// The writes whose keys occur in these bytes.
pub(crate) fn find(bytes: &[u8]) -> impl Iterator<Item = u32> {
    bytes.windows(10).filter_map(|window| str::from_utf8(window.strip_prefix(b"key-")?).ok()?.parse().ok())
}

/// The writes in the WAL and the store of each matching directory of a volume.
pub(crate) fn on_volume(machine: &Machine, matches: impl Fn(&str) -> bool) -> Writes {
    let state = machine.lock();
    let mut writes = Writes::new();
    for name in state.image.list(Path::new(DATA_DIR)).unwrap_or_default() {
        if !matches(&name.to_string_lossy()) {
            continue;
        }
        let directory = Path::new(DATA_DIR).join(name);
        let segments = state.image.files_in(&directory.join("wal"), |path| path.extension() == Some("wal".as_ref()));
        writes.extend(segments.values().flat_map(|segment| find(segment)));
        if let Ok(Node::File(inode)) = state.image.node(&directory.join("lmdb/data.mdb")) {
            let rows = state.stores.tables.get(&inode).and_then(|tables| tables.get(&Bucket::Key));
            writes.extend(rows.into_iter().flatten().flat_map(|(_, row)| find(row)));
        }
    }
    writes
}

#[derive(Default)]
pub(crate) struct RecoveredWrites {
    pub(crate) acknowledged: Writes,
    /// What the cluster may lack.
    pub(crate) excused: Writes,
    /// The excused writes that each slot's volume must keep.
    pub(crate) kept: BTreeMap<usize, Writes>,
}

impl RecoveredWrites {
    pub(crate) fn check(&self, slot: usize, served: &Writes, machine: &Machine) -> Result<(), Violation> {
        let lost: Vec<_> = self.acknowledged.difference(served).filter(|write| !self.excused.contains(write)).collect();
        let stored = on_volume(machine, |_| true);
        let deleted: Vec<_> = self.kept.get(&slot).into_iter().flat_map(|kept| kept.difference(&stored)).collect();
        if lost.is_empty() && deleted.is_empty() {
            return Ok(());
        }
        let message = format!("member {slot} lacks the writes {lost:?}, and has deleted {deleted:?}");
        Err(Violation::new(Invariant::Durability, message))
    }
}
