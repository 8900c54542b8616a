//! `survivors`: ranks the data directories of stopped members after quorum loss.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use detcd_core::ids::{Index, Term};
use detcd_core::membership::Membership;
use detcd_core::membership::auto_cluster::recovery::Survivor;
use detcd_core::raft::LogPosition;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::survivor::{self, Candidate};
use detcd_io::codec::member;
use detcd_io::disk::RealDisk;
use detcd_io::fault::Fault;
use detcd_io::store::buckets::{self, Bucket};

use super::source::{LMDB_FILE, Source};
use super::wal_span::WalSpan;
use super::{ToolError, block_on, refused, verify};
use crate::data_dir::member_paths;
use crate::failure::{Exit, Outcome};
use crate::output::print_line;
use crate::text::eprint_line;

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
            members.push(StoppedMember::read(directory, self.wal_dir.get(position).cloned(), timeout)?);
        }
        let candidates = members.iter().map(|StoppedMember { name, survivor, .. }| Candidate {
            name,
            survivor: survivor.as_ref().ok_or("unusable"),
            record: String::new(),
        });
        print_line(survivor::ranking(candidates.collect()).trim_end())?;
        replay_advice(&members).inspect(|advice| eprint_line(format!("Warning: {advice}")));
        Ok(())
    }
}

struct StoppedMember {
    name: String,
    survivor: Option<Survivor>,
    /// `None` if the WAL is corrupt.
    wal: Option<WalSpan>,
    /// Whether the store is missing or too corrupt to read.
    has_lost_store: bool,
    /// Whether a start would rebuild a corrupt store from the WAL. It does not rebuild etcd's database.
    can_rebuild: bool,
}

impl StoppedMember {
    fn read(directory: &Path, wal_dir: Option<PathBuf>, timeout: Duration) -> Result<Self, ToolError> {
        let name = directory.display().to_string();
        let paths = member_paths(directory.to_owned(), wal_dir);
        let source = Source::open_data_dir(directory, timeout);
        if source.is_ok() && !paths.wal_dir.exists() {
            return Err(refused(&paths.wal_dir, "there is no WAL; if it is elsewhere, pass --wal-dir".to_owned()));
        }
        let wal = WalSpan::read(&paths.wal_dir).ok();
        let has_store = paths.store().join(LMDB_FILE).exists() || paths.etcd_store().exists();
        let is_etcd = paths.etcd_store().exists() && !paths.store().exists();
        let can_rebuild = !is_etcd && wal.is_some_and(|wal| wal.base.index == Index::ZERO);
        let cause = match source.and_then(|source| read_survivor(&source, &paths, wal)) {
            Ok(survivor) => return Ok(Self { name, survivor, wal, has_lost_store: false, can_rebuild }),
            Err(fault @ (Fault::StoreCorrupt { .. } | Fault::Corrupt { .. })) => fault.to_string(),
            Err(Fault::Inconsistent { .. }) if paths.member().exists() && !has_store => "the store is missing".into(),
            Err(fault) => return Err(fault.into()),
        };
        eprint_line(format!("Warning: {name} is unusable: {cause}"));
        Ok(Self { name, survivor: None, wal, has_lost_store: true, can_rebuild })
    }
}

/// How to keep the writes that only the WAL beside a corrupt store has.
fn replay_advice(members: &[StoppedMember]) -> Option<String> {
    let last = |member: &StoppedMember| member.wal.map(|wal| wal.last);
    let newest = |is_damaged: bool| {
        let group = members.iter().filter(|member| match &member.survivor {
            Some(survivor) => survivor.is_damaged == is_damaged,
            None => member.has_lost_store && is_damaged,
        });
        group.max_by_key(|member| last(member))
    };
    let intact = newest(false);
    let StoppedMember { name, can_rebuild, .. } = newest(true).filter(|member| intact.and_then(last) < last(member))?;
    let action = match intact {
        Some(intact) => format!("use detcdutl snapshot restore {} --from-data-dir {name}", intact.name),
        None if *can_rebuild => "force it: its WAL can rebuild the store".to_owned(),
        None => format!("restore a backup with --from-data-dir {name}"),
    };
    Some(format!("the WAL of {name} has entries that no intact member has. To keep them, {action}"))
}

fn read_survivor(source: &Source, paths: &MemberPaths, wal: Option<WalSpan>) -> Result<Option<Survivor>, Fault> {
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
    let is_damaged = paths.corruption_marker().exists() || verify::is_damaged(source, paths)?;
    let survivor = block_on(survivor::read(&RealDisk::default(), paths, applied, membership))?;
    // The WAL may continue a received snapshot that has not replaced the store yet.
    Ok(survivor.map(|survivor| match wal.map(|wal| wal.last) {
        Some(LogPosition { term, index }) => Survivor { term, index, is_damaged, ..survivor },
        None => Survivor { is_damaged, ..survivor },
    }))
}
