//! The `migrate` command. Stores of 3.5, 3.6 and 3.7 differ only in the storage version row, which 3.5 lacks.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use detcd_core::membership::Version;
use detcd_core::raft::{EntryKind, LogPosition};
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::disk::RealDisk;
use detcd_io::store::backend::RawRow;
use detcd_io::store::buckets::{self, Bucket};
use detcd_io::store::{STORAGE_VERSION, STORAGE_VERSION_MIN};
use detcd_io::wal;
use detcd_proto::etcdserverpb::InternalRaftRequest;
use prost::Message as _;

use super::source::{Format, Source};
use super::{ToolError, bbolt_copy, block_on, lmdb_copy};
use crate::failure::{Exit, Outcome};
use crate::text::eprint_line;

const OLDEST: Version = Version::new(3, 5, 0);

/// Sets the storage version of a store to that of another etcd release.
#[derive(Args)]
pub(super) struct Migrate {
    /// Data directory of a stopped detcd or etcd.
    #[arg(long)]
    data_dir: PathBuf,
    /// The member's WAL directory, if separate.
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    /// The storage version to migrate to: 3.5, 3.6 or 3.7.
    #[arg(long, value_name = "X.Y")]
    target_version: String,
    /// Migrates even if the target version is unknown or cannot read the WAL.
    #[arg(long)]
    force: bool,
}

impl Migrate {
    pub(super) fn run(self, timeout: Duration) -> Outcome {
        let target = self.target()?;
        let source = Source::open_to_modify(&self.data_dir, timeout)?;
        let current = match source.row(Bucket::Meta, buckets::STORAGE_VERSION)? {
            Some(row) => Version::parse(&String::from_utf8_lossy(&row))
                .ok_or_else(|| source.corrupt("invalid storage version"))?,
            None if source.row(Bucket::Meta, buckets::APPLIED_TERM)?.is_some() => OLDEST,
            None => {
                return Err(Exit::ERROR
                    .with_message("missing term information")
                    .hint("the store is older than 3.5: start etcd 3.5 on it once"));
            }
        };
        if current == target {
            eprint_line("storage version up-to-date");
            return Ok(());
        }
        match self.find_blocker(current, target)? {
            Some(reason) if self.force => eprint_line(format!("normal migrate failed, trying with force: {reason}")),
            Some(reason) => return Err(Exit::ERROR.with_message(reason)),
            None => {}
        }
        let key = buckets::STORAGE_VERSION;
        let value = (STORAGE_VERSION_MIN <= target).then(|| target.to_string().into_bytes());
        match &source.format {
            Format::Archive(_) => unreachable!("the source is a data directory"),
            Format::Bbolt(_) => bbolt_copy::replace(&source, &[(key.into(), value)].into())?,
            Format::Lmdb(store) => {
                lmdb_copy::write(
                    store,
                    &[RawRow { bucket: Bucket::Meta, key: key.into(), value: value.map(Into::into) }],
                    &source.path,
                )?;
            }
        }
        eprint_line(format!("updated storage version from {current} to {target}"));
        Ok(())
    }

    fn target(&self) -> Outcome<Version> {
        let text = &self.target_version;
        let parsed = text
            .split_once('.')
            .and_then(|(major, minor)| Some(Version::new(major.parse().ok()?, minor.parse().ok()?, 0)));
        match parsed {
            Some(target) if OLDEST <= target => Ok(target),
            Some(_) => {
                Err(Exit::BAD_ARGUMENTS.with_message(format!("target version {text:?} not supported. Minimal \"3.5\"")))
            }
            None => Err(Exit::BAD_ARGUMENTS
                .with_message(format!("wrong target version format, expected \"X.Y\", got {text:?}"))),
        }
    }

    fn find_blocker(&self, current: Version, target: Version) -> Result<Option<String>, ToolError> {
        if STORAGE_VERSION < current.max(target) {
            return Ok(Some(format!(
                "cannot create migration plan: version \"{}\" is not supported",
                current.max(target)
            )));
        }
        let paths = MemberPaths::new(self.data_dir.clone(), self.wal_dir.clone());
        let disk = RealDisk::default();
        let dir = &paths.wal_dir;
        let base =
            block_on(wal::snapshot_records(&disk, dir))?.last().map_or(LogPosition::ZERO, |record| record.position);
        let recovered = block_on(wal::read_within(&disk, dir, base, wal::SCAN_BYTES))?;
        let mut reader = wal::EntryReader::new(disk, dir);
        let mut scanned = base.index;
        let mut required = None;
        while scanned < recovered.last(base).index {
            let entries = block_on(reader.batch_after(&recovered, scanned))?;
            scanned = scanned.plus(entries.len() as u64);
            // Only downgrade version test entries can require a version newer than 3.5.
            let requests = entries.into_iter().filter(|entry| entry.kind == EntryKind::Normal);
            let tests =
                requests.filter_map(|entry| InternalRaftRequest::decode(entry.payload).ok()?.downgrade_version_test);
            let versions = tests.map(|test| Version::parse(&test.ver).unwrap_or(OLDEST).max(STORAGE_VERSION_MIN));
            required = required.max(versions.max());
        }
        Ok(required.filter(|required| target < current.min(*required)).map(|required| {
            format!("cannot downgrade storage, WAL contains newer entries, as the target version ({target}) is lower than the version ({required}) detected from WAL logs")
        }))
    }
}
