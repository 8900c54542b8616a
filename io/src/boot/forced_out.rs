//! The members that a forcing has removed. They may still run, with this cluster's ID and another history.
//!
//! The Raft log records their removal, but those entries are compacted later, and a member that repairs its WAL may
//! have lost them. So the file `member/forced-out` has a second copy of the IDs, one per line.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use detcd_core::ids::{MemberId, Ticket};
use detcd_core::membership::ConfChangeKind;

use super::inspect::MemberPaths;
use crate::codec::entry::decode_conf_change;
use crate::disk::{Disk, read_all, write_atomically};
use crate::fault::Fault;
use crate::wal::Recovered;

const NAME: &str = "forced-out";
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The members that a forcing has removed in this part of the Raft log. As in etcd, such a removal has no request ID.
pub(crate) fn in_log(recovered: &Recovered) -> BTreeSet<MemberId> {
    let committed = recovered.changes().into_iter().filter(|entry| entry.index <= recovered.hard_state.commit);
    let changes = committed.filter_map(|entry| decode_conf_change(entry.payload).ok());
    let forced = changes.filter(|change| change.id == Ticket(0) && matches!(change.kind, ConfChangeKind::Remove));
    forced.map(|change| change.node).filter(|id| *id != recovered.metadata.member).collect()
}

/// The IDs in the file. Invalid lines are skipped.
pub(crate) async fn read(disk: &impl Disk, paths: &MemberPaths) -> Result<BTreeSet<MemberId>, Fault> {
    let path = paths.member().join(NAME);
    let bytes = match read_all(disk, &path, FILE_BYTES_MAX).await {
        Ok(bytes) => bytes,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::FileTooLarge) => {
            return Ok(BTreeSet::new());
        }
        Err(error) => return Err(Fault::disk("read", &path)(error)),
    };
    let parse = |line: &str| u64::from_str_radix(line, 16).ok().map(MemberId);
    Ok(String::from_utf8_lossy(&bytes).lines().filter_map(parse).collect())
}

/// Adds these IDs to the file, and returns them with those that it already had. An error does not fail the start.
pub(super) async fn merge(disk: &impl Disk, paths: &MemberPaths, mut ids: BTreeSet<MemberId>) -> BTreeSet<MemberId> {
    let update = async {
        let saved = read(disk, paths).await?;
        ids.extend(&saved);
        if ids == saved {
            return Ok(());
        }
        let lines: Vec<_> = ids.iter().map(|id| format!("{:016x}\n", id.0)).collect();
        write_atomically(disk, &paths.member(), NAME, lines.concat().as_bytes()).await
    };
    if let Err(error) = update.await {
        tracing::warn!(%error, "failed to read or save the IDs of the members that a forcing has removed");
    }
    ids
}
