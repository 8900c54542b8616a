//! `survivors`: ranks the data directories of stopped members after quorum loss.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use detcd_core::ids::{Index, Term};
use detcd_core::membership::Membership;
use detcd_core::membership::auto_cluster::recovery::Survivor;
use detcd_core::raft::LogPosition;
use detcd_io::boot::survivor::{self, Candidate};
use detcd_io::codec::member;
use detcd_io::disk::RealDisk;
use detcd_io::store::buckets::{self, Bucket};
use detcd_io::wal;

use super::source::{Format, Source};
use super::{ToolError, block_on, refused, verify};
use crate::data_dir::member_paths;
use crate::failure::{Exit, Outcome};
use crate::output::print_line;
use crate::text::eprint_line;

const REPLAY_HINT: &str = "Its WAL may have writes that the best survivor lacks. To keep them, pass the survivor's \
                           directory to detcdutl snapshot restore, and this one as --from-data-dir.";

/// Ranks stopped members after quorum loss, and says what forcing the best one could lose.
#[derive(Args)]
pub(super) struct Survivors {
    /// Their data directories, or copies of them.
    #[arg(required = true, value_name = "DIR")]
    directories: Vec<PathBuf>,
    /// A separate WAL directory. Give one for each data directory, in the same order.
    #[arg(long, value_name = "DIR")]
    wal_dir: Vec<PathBuf>,
}

impl Survivors {
    pub(super) fn run(self, timeout: Duration) -> Outcome {
        if !self.wal_dir.is_empty() && self.wal_dir.len() != self.directories.len() {
            return Err(Exit::BAD_ARGUMENTS.with_message("give one --wal-dir for each data directory"));
        }
        let mut members = Vec::new();
        for (position, directory) in self.directories.iter().enumerate() {
            let name = directory.display().to_string();
            let survivor = match read(directory, self.wal_dir.get(position).cloned(), timeout) {
                Err(ToolError::Fault(fault)) if fault.is_store_corrupt() => {
                    eprint_line(format!("Warning: {name} is unusable: {fault}. {REPLAY_HINT}"));
                    None
                }
                result => result?,
            };
            members.push((name, survivor));
        }
        let candidates = members.iter().map(|(name, survivor)| Candidate {
            name,
            survivor: survivor.as_ref().ok_or("unusable"),
            record: String::new(),
        });
        print_line(survivor::ranking(candidates.collect()).trim_end())
    }
}

fn read(directory: &Path, wal_dir: Option<PathBuf>, timeout: Duration) -> Result<Option<Survivor>, ToolError> {
    let source = Source::open_data_dir(directory, timeout)?;
    let paths = member_paths(directory.to_owned(), wal_dir);
    if !paths.wal_dir.exists() {
        return Err(refused(&paths.wal_dir, "there is no WAL; if it is elsewhere, pass --wal-dir".to_owned()));
    }
    let number = |key| {
        source
            .row(Bucket::Meta, key)
            .map(|row| row.and_then(|row| row.first_chunk().copied()).map_or(0, u64::from_be_bytes))
    };
    let applied = LogPosition::new(Index(number(buckets::APPLIED_INDEX)?), Term(number(buckets::APPLIED_TERM)?));
    let mut members = Vec::new();
    source.scan(Bucket::Members.name(), &mut |_, row| {
        members.push(member::decode(row).map_err(|_| source.corrupt("invalid member"))?);
        Ok(())
    })?;
    let membership = Membership::restore(members, [], None).ok_or_else(|| source.corrupt("invalid members"))?;
    let disk = RealDisk::default();
    let last = block_on(async {
        let base = wal::newest_snapshot_record(&disk, &paths.wal_dir)
            .await?
            .map_or(LogPosition::ZERO, |record| record.position);
        wal::verify_synced(&disk, &paths.wal_dir, base.index).await?;
        wal::read_within(&disk, &paths.wal_dir, base, 0).await.map(|log| log.last(base))
    });
    let is_damaged = last.is_err()
        || paths.corruption_marker().exists()
        || paths.wal_corruption_marker().exists()
        || matches!(source.format, Format::Lmdb(_)) && verify::is_damaged(&source.path, &paths)?;
    let survivor = block_on(survivor::read(&disk, &paths, applied, membership))?;
    // The WAL may continue a received snapshot that has not replaced the store yet.
    Ok(survivor.map(|survivor| match last {
        Ok(LogPosition { term, index }) => Survivor { term, index, is_damaged, ..survivor },
        Err(_) => Survivor { is_damaged, ..survivor },
    }))
}
