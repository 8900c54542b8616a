//! The `verify` command: checks a data directory or a backup, and lists what is corrupt.
//!
//! A detcd store is read without LMDB, so no corruption can crash the command or hide the rest of the file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use detcd_core::ids::{Index, Term};
use detcd_core::raft::LogPosition;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::marker;
use detcd_io::disk::RealDisk;
use detcd_io::fault::Fault;
use detcd_io::store::buckets::Bucket;
use detcd_io::store::checked::Format;
use detcd_io::store::lmdb::pages::PageFile;
use detcd_io::wal::{self, DecodeErrorKind, WalError, Watermark};

use super::inspection::{Inspection, inspect_table};
use super::source::{self, Source, locate_lmdb};
use super::{block_on, checksum, salvage};
use crate::data_dir::member_paths;
use crate::failure::{Exit, Outcome};
use crate::output::Printer;
use crate::output::json::{self, Object};
use crate::text::eprint_line;

const RESTORE_HINT: &str = "restore a backup; with --from-data-dir, the restore also replays this member's WAL";

/// Checks every checksum of a data directory or a backup, and lists what is corrupt. Exits with 1 if anything is,
/// unless --salvage succeeds.
#[derive(Args)]
pub(super) struct Verify {
    /// A backup file, a data directory or its data.mdb.
    file: PathBuf,
    /// The member's WAL directory, if separate.
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    /// Writes the intact keys of a detcd store to this new backup file, without their history.
    #[arg(long, value_name = "BACKUP")]
    salvage: Option<PathBuf>,
}

impl Verify {
    pub(super) fn run(self, timeout: Duration, printer: Printer) -> Outcome {
        if let Some(output) = self.salvage.as_ref().filter(|output| output.symlink_metadata().is_ok()) {
            return Err(Exit::BAD_ARGUMENTS.with_message(format!("{} already exists", output.display())));
        }
        let store = locate_lmdb(&self.file, timeout)?;
        let mut inspection = Inspection::default();
        let result = match &store {
            Some(store) => verify_lmdb(&store.file, &mut inspection),
            None if self.salvage.is_some() => {
                return Err(
                    Exit::BAD_ARGUMENTS.with_message("--salvage needs a detcd store: only its rows have checksums")
                );
            }
            None => verify_bbolt(&self.file, timeout, &mut inspection),
        };
        report_corruption(result, &mut inspection)?;
        if self.file.is_dir() {
            self.verify_data_dir(&mut inspection);
        }
        print(printer, &inspection)?;
        match (&self.salvage, store) {
            (Some(_), Some(_)) if inspection.rows == 0 => {
                Err(Exit::ERROR.with_message("nothing can be salvaged").hint(RESTORE_HINT))
            }
            (Some(output), Some(store)) => {
                let wal_dir = member_paths(self.file.clone(), self.wal_dir.clone()).wal_dir;
                salvage::run(&store.file, wal_dir.is_dir().then_some(&wal_dir), &inspection, output)
            }
            _ if inspection.problem_count == 0 => Ok(()),
            (_, None) => Err(Exit::ERROR.with_message(format!("{} is corrupt", self.file.display()))),
            (_, Some(_)) => Err(Exit::ERROR.with_message(format!("{} is corrupt", self.file.display())).hint(
                "a member with peers repairs itself when it starts; otherwise restore a backup, or add --salvage FILE",
            )),
        }
    }

    fn verify_data_dir(&self, inspection: &mut Inspection) {
        let disk = RealDisk::default();
        let paths = member_paths(self.file.clone(), self.wal_dir.clone());
        if !paths.wal_dir.exists() && self.wal_dir.is_none() {
            eprint_line("Note: there is no member/wal; pass --wal-dir to check the WAL too");
        } else {
            block_on(verify_wal(&disk, &paths, inspection));
        }
        if let Err(Fault::StoreCorrupt { cause, .. }) = block_on(marker::check(&disk, &paths)) {
            eprint_line(format!("Note: {cause}"));
        }
    }
}

/// Which of a member's files have any problem.
pub(super) struct Damage {
    pub(super) in_store: bool,
    /// Only the part that a start needs counts.
    pub(super) in_wal: bool,
}

pub(super) fn find_damage(source: &Source, paths: &MemberPaths) -> Result<Damage, Fault> {
    let mut inspection = Inspection::default();
    let result = match source.format {
        source::Format::Lmdb(_) => verify_lmdb(&source.path, &mut inspection),
        _ => verify_rows(source, &mut inspection),
    };
    report_corruption(result, &mut inspection)?;
    let wal = block_on(check_needed_segments(&RealDisk::default(), paths, &mut inspection));
    Ok(Damage {
        in_store: 0 < inspection.problem_count || paths.corruption_marker().exists(),
        in_wal: !wal.is_ok_and(|last| inspection.database_applied <= last),
    })
}

/// Returns any other error.
fn report_corruption(result: Result<(), Fault>, inspection: &mut Inspection) -> Result<(), Fault> {
    match result {
        Err(fault @ (Fault::StoreCorrupt { .. } | Fault::Corrupt { .. })) => inspection.report(fault.to_string()),
        result => result?,
    }
    Ok(())
}

async fn verify_wal(disk: &RealDisk, paths: &MemberPaths, inspection: &mut Inspection) {
    match check_needed_segments(disk, paths, inspection).await {
        Err(error) => {
            inspection.report(format!("WAL: {error}"));
            describe_salvage(disk, &paths.wal_dir, inspection)
                .await
                .inspect(|text| eprint_line(format!("Note: {text}")));
        }
        Ok(last) => {
            if last < inspection.database_applied {
                let cause = DecodeErrorKind::BehindStore { last, applied: inspection.database_applied };
                eprint_line(format!("Warning: {cause}, as in a live copy. The newest writes may be missing"));
            }
            if let Err(error) = wal::snapshot_records(disk, &paths.wal_dir).await {
                inspection.report(format!("WAL: {error}; the member starts without this segment"));
            }
        }
    }
}

/// Returns the index of the last entry.
async fn check_needed_segments(
    disk: &RealDisk,
    paths: &MemberPaths,
    inspection: &mut Inspection,
) -> Result<u64, WalError> {
    let dir = &paths.wal_dir;
    marker::check_wal(disk, paths).await?;
    let base = wal::newest_snapshot_record(disk, dir).await?.map_or(LogPosition::ZERO, |record| record.position);
    check_store_is_recent(paths, base.index.0, inspection);
    wal::verify_synced(disk, dir, base.index).await?;
    let last = wal::read_within(disk, dir, base, 0).await?.last(base).index.0;
    let applied = inspection.applied.unwrap_or(0);
    if last.max(Watermark::read(disk, dir).await?.map_or(0, |watermark| watermark.inherited.0)) < applied {
        let cause = DecodeErrorKind::BehindStore { last, applied }.to_string();
        return Err(Fault::Inconsistent { path: dir.clone(), cause }.into());
    }
    Ok(last)
}

/// What `--force-new-cluster` keeps and loses of a corrupt WAL.
async fn describe_salvage(disk: &RealDisk, dir: &Path, inspection: &Inspection) -> Option<String> {
    let applied = LogPosition::new(Index(inspection.applied?), Term(inspection.applied_term));
    let owner = wal::read_owner(disk, dir).await.ok()??;
    let last = wal::read_intact(disk, dir, owner, applied, 0).await.ok()?.last(applied).index;
    let loss = match Watermark::read(disk, dir).await.ok()?.map(|watermark| watermark.last) {
        Some(synced) if last < synced => {
            format!("It loses entries {} to {synced}, each at most one revision", last.next())
        }
        Some(_) => "It loses no entry that is known to have been synced".to_owned(),
        None => "It loses any entries after them".to_owned(),
    };
    let revision = inspection.revision.max(1);
    let intact = last.distance_from(applied.index);
    Some(format!("--force-new-cluster keeps all revisions up to {revision}, and the next {intact} entries. {loss}."))
}

/// A store from before the WAL's newest snapshot record has valid checksums, but the member cannot use it.
fn check_store_is_recent(paths: &MemberPaths, snapshot_index: u64, inspection: &mut Inspection) {
    // After a crash, a snapshot from the leader may still be waiting to replace the store.
    let mut entries = std::fs::read_dir(paths.member()).into_iter().flatten().flatten();
    let has_received = entries.any(|entry| entry.file_name().to_string_lossy().starts_with("lmdb.received-"));
    if let Some(applied) = inspection.applied.filter(|applied| *applied < snapshot_index && !has_received) {
        inspection.has_unknown_losses = true;
        inspection.report(format!(
            "the store is stale: it ends at entry {applied}, before the WAL's newest snapshot at {snapshot_index}"
        ));
    }
}

fn verify_lmdb(path: &Path, inspection: &mut Inspection) -> Result<(), Fault> {
    let mut pages = PageFile::open(path)?;
    let summary = match pages.format() {
        Format::V1 => {
            eprint_line("Note: this store has format 1, without checksums; only its structure is checked");
            None
        }
        Format::V2 => pages.summary().inspect_err(|fault| inspection.report(fault.to_string())).ok(),
    };
    for bucket in Bucket::ALL {
        inspect_table(&mut pages, bucket, summary.as_ref(), inspection)?;
    }
    if !inspection.corrupt_tables.contains(&Bucket::Meta) {
        // A store that has applied nothing has no such row.
        inspection.applied.get_or_insert(0);
    }
    pages.check_length()?;
    pages.check_free_list()
}

fn verify_bbolt(path: &Path, timeout: Duration, inspection: &mut Inspection) -> Result<(), Fault> {
    if path.is_dir() {
        eprint_line("Note: etcd's database has no checksums; only its structure is checked");
    } else {
        match checksum::read_trailer(path).map(|checksum| checksum.verify(path)) {
            Ok(Ok(())) => {}
            Ok(Err(mismatch)) => inspection.report(mismatch.to_string()),
            Err(_) if path.file_name().is_some_and(|name| name == "db") => {
                eprint_line("Note: etcd's database has no checksums; only its structure is checked");
            }
            Err(_) => {
                inspection.report("the checksum is missing: the file is truncated, or is not a backup".to_owned())
            }
        }
    }
    // etcd may have rebuilt its database from the WAL, next to a store that was never exported.
    let database = member_paths(path.to_owned(), None).etcd_store();
    verify_rows(&Source::open(if database.exists() { &database } else { path }, timeout)?, inspection)
}

fn verify_rows(source: &Source, inspection: &mut Inspection) -> Result<(), Fault> {
    for name in source.bucket_names()? {
        source.scan(&name, &mut |key, value| {
            inspection.rows += 1;
            if name == Bucket::Key.name()
                && let Err(fault) = source.decode_key_row(key, value)
            {
                inspection.report(fault.to_string());
            }
            Ok(())
        })?;
    }
    inspection.database_applied = source.applied()?.index.0;
    Ok(())
}

fn print(printer: Printer, inspection: &Inspection) -> Outcome {
    let Inspection { rows, problems, problem_count, .. } = inspection;
    let output = printer.output().simple(|out| {
        problems.iter().for_each(|problem| out.line(problem));
        if problems.len() < *problem_count {
            out.line(format!("and {} more", problem_count - problems.len()));
        }
        out.line(format!("intact rows: {rows}, problems: {problem_count}"));
    });
    let problem = |problem: &String| Object::default().with_text("problem", problem);
    let summary = Object::default().with("intact_rows", rows).with("problem_count", problem_count);
    output.json(|| summary.with("problems", json::array_or_null(problems.iter().map(problem))).to_string()).print()
}
