//! `survivors`: ranks the data directories of stopped members after quorum loss.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use detcd_core::ids::{Index, Term};
use detcd_core::membership::Membership;
use detcd_core::membership::auto_cluster::recovery::Survivor;
use detcd_core::raft::LogPosition;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::survivor::{self, Candidate};
use detcd_io::boot::volume;
use detcd_io::codec::member;
use detcd_io::disk::RealDisk;
use detcd_io::fault::Fault;
use detcd_io::store::buckets::{self, Bucket};

use super::source::{LMDB_FILE, Source};
use super::verify::{self, Damage};
use super::wal_span::WalSpan;
use super::{ToolError, block_on, refused};
use crate::data_dir::member_paths;
use crate::failure::{Exit, Outcome};
use crate::output::print_line;
use crate::text::eprint_line;

const NO_WAL: &str = "there is no WAL; if it is elsewhere, pass --wal-dir";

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
    generation: u64,
    /// `None` if the WAL is corrupt or missing.
    wal: Option<WalSpan>,
    separate_wal_dir: Option<PathBuf>,
    has_intact_store: bool,
    /// Whether a start would rebuild a corrupt store from the WAL. It does not rebuild etcd's database.
    can_rebuild: bool,
}

impl StoppedMember {
    fn read(directory: &Path, separate_wal_dir: Option<PathBuf>, timeout: Duration) -> Result<Self, ToolError> {
        let name = directory.display().to_string();
        let paths = member_paths(directory.to_owned(), separate_wal_dir.clone());
        let source = Source::open_data_dir(directory, timeout);
        if source.is_ok() && !paths.wal_dir.exists() {
            return Err(refused(&paths.wal_dir, NO_WAL.to_owned()));
        }
        let wal = WalSpan::read(&paths.wal_dir).ok();
        let has_store = paths.store().join(LMDB_FILE).exists() || paths.etcd_store().exists();
        let is_etcd = paths.etcd_store().exists() && !paths.store().exists();
        let can_rebuild = !is_etcd && wal.is_some_and(|wal| wal.base.index == Index::ZERO);
        let unusable = |cause: &dyn Display| {
            eprint_line(format!("Warning: {name} is unusable: {cause}"));
            if !paths.wal_dir.exists() {
                eprint_line(format!("Warning: {}: {NO_WAL}", paths.wal_dir.display()));
            }
            (None, false)
        };
        let (survivor, has_intact_store) = match source.and_then(|source| read_survivor(&source, &paths, wal)) {
            Ok((survivor, damage)) => (survivor, !damage.in_store),
            Err(fault @ (Fault::StoreCorrupt { .. } | Fault::Corrupt { .. })) => unusable(&fault),
            Err(Fault::Inconsistent { .. }) if paths.member().exists() && !has_store => {
                unusable(&"the store is missing")
            }
            Err(fault) => return Err(fault.into()),
        };
        let generation = block_on(volume::origin(&RealDisk::default(), &paths))?.generation;
        Ok(Self { name, survivor, generation, wal, separate_wal_dir, has_intact_store, can_rebuild })
    }

    /// The last readable entry, in the order of the ranking.
    fn last(&self) -> Option<(u64, LogPosition)> {
        let ranked = self.survivor.as_ref().map(|survivor| LogPosition::new(survivor.index, survivor.term));
        Some((self.generation, ranked.or_else(|| Some(self.wal?.last))?))
    }

    /// The flags with which a restore replays this member's WAL.
    fn replay_flags(&self) -> String {
        match &self.separate_wal_dir {
            Some(wal_dir) => {
                format!("--from-data-dir {} --from-wal-dir {}", quote(&self.name), quote(&wal_dir.to_string_lossy()))
            }
            None => format!("--from-data-dir {}", quote(&self.name)),
        }
    }
}

fn quote(path: &str) -> String {
    shlex::try_quote(path).expect("an argument has no NUL").into_owned()
}

/// How to keep the writes that only the WAL beside a corrupt store has.
fn replay_advice(members: &[StoppedMember]) -> Option<String> {
    let survivors = || members.iter().filter(|member| member.survivor.is_some());
    let mut clusters = survivors().filter_map(|member| Some(member.survivor.as_ref()?.cluster));
    let cluster = clusters.next();
    if clusters.any(|other| Some(other) != cluster) {
        return None;
    }
    let has_usable_wal =
        |member: &StoppedMember| member.wal.is_some_and(|wal| cluster.is_none_or(|cluster| cluster == wal.cluster));
    let donors = members.iter().filter(|member| !member.has_intact_store && has_usable_wal(member));
    let base = survivors().filter(|member| member.has_intact_store).max_by_key(|member| member.last());
    let donor =
        donors.max_by_key(|member| member.last()).filter(|donor| base.and_then(StoppedMember::last) < donor.last())?;
    let action = match base {
        Some(base) => format!("use detcdutl snapshot restore {} {}", quote(&base.name), donor.replay_flags()),
        None if donor.can_rebuild => "force it: its WAL can rebuild the store".to_owned(),
        None => format!("restore a backup with {}", donor.replay_flags()),
    };
    let advice = format!("the WAL of {} has entries that no intact member has. To keep them, {action}", donor.name);
    Some(match survivors().max_by_key(|member| member.last()).filter(|best| donor.last() < best.last()) {
        Some(best) => {
            format!("{} has the newest entries, so try to force it first. If it does not start: {advice}", best.name)
        }
        None => advice,
    })
}

fn read_survivor(
    source: &Source,
    paths: &MemberPaths,
    wal: Option<WalSpan>,
) -> Result<(Option<Survivor>, Damage), Fault> {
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
    let damage = verify::find_damage(source, paths)?;
    let is_damaged = damage.in_store || damage.in_wal;
    let survivor = block_on(survivor::read(&RealDisk::default(), paths, applied, membership))?;
    // The WAL may continue a received snapshot that has not replaced the store yet.
    let survivor = survivor.map(|survivor| match wal.map(|wal| wal.last) {
        Some(LogPosition { term, index }) => Survivor { term, index, is_damaged, ..survivor },
        None => Survivor { is_damaged, ..survivor },
    });
    Ok((survivor, damage))
}
