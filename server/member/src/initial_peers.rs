//! The file `member/initial-peers`: the members that a joining member found in its cluster.
//!
//! Until the leader has sent it the membership, a restarted member knows no other peer. If it was removed meanwhile, no
//! peer would contact it, and it would wait forever. The file serves only that case, so errors do not fail a start.

use detcd_io::boot::execute::Booted;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::codec::member;
use detcd_io::disk::{Disk, read_all, write_atomically};
use detcd_io::store::backend::Backend;

const NAME: &str = "initial-peers";
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Saves the peers at a join, restores them while the store has no membership, and then removes the file.
pub(crate) async fn save_or_restore(booted: &mut Booted<impl Disk, impl Backend>, paths: &MemberPaths) {
    let disk = booted.wal.disk().clone();
    let path = paths.member().join(NAME);
    if !booted.existing_members.is_empty() {
        let lines: Vec<_> = booted.existing_members.iter().map(member::encode).collect();
        if let Err(error) = write_atomically(&disk, &paths.member(), NAME, &lines.join(&b'\n')).await {
            tracing::warn!(%error, "failed to save the initial peers");
        }
    } else if booted.store.membership().iter().len() == 0 {
        let bytes = read_all(&disk, &path, FILE_BYTES_MAX).await.unwrap_or_default();
        booted.existing_members = bytes.split(|byte| *byte == b'\n').flat_map(member::decode).collect();
    } else {
        let _ = disk.remove_file(&path).await;
    }
}
