//! Fuzz target for the key index file. It is loaded or rejected, and a loaded index survives being saved again.
//!
//! The input is tried as the file, and then as chunks of a type, a one-byte length and a payload, with valid checksums.

use std::path::Path;

use detcd_core::mvcc::KeyIndex;
use detcd_core::mvcc::index::IndexUnpacker;

use super::{ChunkFile, SavedIndex};
use crate::disk::{Access, Disk as _, MemoryDisk};
use crate::wal::fuzz::ready;

fn packed(index: &KeyIndex) -> Vec<u8> {
    let mut chunk = Vec::new();
    assert_eq!(index.pack(i64::MAX, None, usize::MAX, &mut chunk), None);
    chunk
}

/// Returns whether the chunks were loaded.
#[must_use]
pub fn load(mut input: &[u8]) -> bool {
    let (disk, path) = (MemoryDisk::new(), Path::new("member/key-index"));
    ready(disk.create_dir_all(Path::new("member"))).expect("the disk is empty");
    disk.put(path, input.to_vec());
    ready(SavedIndex::read(&disk, path));
    let mut file = ready(ChunkFile::open(&disk, path, Access::WriteOrCreate)).expect("the file exists");
    while let Some(&[kind, length]) = input.split_off(..2)
        && let Some(payload) = input.split_off(..length.into())
    {
        ready(file.write(kind, &mut payload.to_vec())).expect("an in-memory disk never fails");
    }
    let Some(SavedIndex { index, .. }) = ready(SavedIndex::read(&disk, path)) else { return false };
    let again = IndexUnpacker::default().with_chunk(&packed(&index)).expect("a saved index loads").finish();
    assert_eq!((again.live(), again.rows(), packed(&again)), (index.live(), index.rows(), packed(&index)));
    true
}

#[cfg(test)]
mod tests {
    #[test]
    fn index_seeds_and_their_variants_pass() {
        detcd_tests::seeds::replay("index", super::load);
    }
}
