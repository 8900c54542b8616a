//! Imports etcd's database with the server's own code, and checks its version and alarms.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use detcd_common::size;
use detcd_core::command::AlarmKind;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::rehearsal;
use detcd_io::disk::RealDisk;
use detcd_io::fault::Fault;
use detcd_io::store::Store;
use detcd_io::store::hash::KeysHash;
use detcd_io::store::lmdb::Lmdb;
use detcd_io::wal;

use super::disk::{self, RESERVES_BYTES};
use super::report::{Finding, Level, Report};
use crate::offline::source::{Format, Source};
use crate::offline::{block_on, checksum, hashkv, load_store};
use crate::output::progress::Progress;

const TMPDIR_HINT: &str = "set TMPDIR to another directory";

/// A database in etcd's format.
pub(super) struct Database {
    pub(super) source: Source,
    /// `None` for a snapshot.
    pub(super) wal_dir: Option<PathBuf>,
}

impl Database {
    pub(super) fn open(path: &Path, wal_dir: Option<PathBuf>, timeout: Duration) -> Result<Self, Finding> {
        let wrong_input = || {
            let message = format!("{} is not a snapshot or a data directory of etcd", path.display());
            Level::Error
                .finding(message)
                .hint("pass the directory that contains member/snap/db; for detcd's own data, use detcdutl verify")
        };
        let open = |file: &Path| match Source::open(file, timeout)? {
            source if matches!(source.format, Format::Bbolt(_)) => Ok(source),
            _ => Err(wrong_input()),
        };
        if !path.is_dir() {
            // A file that was copied from a data directory has no checksum.
            checksum::read_trailer(path).ok().map(|checksum| checksum.verify(path)).transpose()?;
            let source = open(path).map_err(|finding| finding.with_level(Level::Error))?;
            return Ok(Self { source, wal_dir: None });
        }
        // People also copy only the directory `member`.
        let paths = match path.join("snap/db").exists() && !path.join("member").exists() {
            true => MemberPaths::set_aside(path.to_owned(), wal_dir),
            false => MemberPaths::new(path.to_owned(), wal_dir),
        };
        if !paths.etcd_store().try_exists().map_err(Fault::disk("read", path))? {
            return Err(wrong_input());
        }
        let (_lock, disk) = (open(&paths.etcd_store())?, RealDisk::default());
        if block_on(wal::list_segments(&disk, &paths.wal_dir)).unwrap_or_default().is_empty() {
            let message = format!("{} has no readable WAL", paths.wal_dir.display());
            return Err(Level::Error
                .finding(message)
                .hint("if etcd uses --wal-dir, pass a copy of that directory as --wal-dir"));
        }
        Ok(Self { source: open(&block_on(rehearsal::check_directory(&disk, &paths))?)?, wal_dir: Some(paths.wal_dir) })
    }

    /// Imports it into a temporary store, which may then grow by `extra_bytes`.
    pub(super) fn import(&self, extra_bytes: u64) -> Result<Store<Lmdb>, Finding> {
        let (parent, bytes) = (std::env::temp_dir(), self.source.size()?);
        let needed = (bytes + extra_bytes) / 2 * 3 + RESERVES_BYTES;
        // A running etcd may share this disk.
        if disk::free_bytes(&parent).map_err(|fault| Finding::from(fault).hint(TMPDIR_HINT))? < needed {
            let message =
                format!("the temporary store needs {} of free space in {}", size::format(needed), parent.display());
            return Err(Level::Error.finding(message).hint(TMPDIR_HINT));
        }
        let directory = tempfile::tempdir().map_err(Fault::disk("create a directory in", &parent))?;
        let store = Lmdb::open(directory.path())?;
        // The open files stay usable, and no copy of the data outlives this process.
        drop(directory);
        let mut progress = Progress::new("importing");
        // The import yields between its transactions, which `block_on` does not allow.
        let runtime =
            tokio::runtime::Builder::new_current_thread().build().map_err(|error| Level::Error.finding(error))?;
        runtime.block_on(rehearsal::import(&RealDisk::default(), &self.source.path, &store, &parent, |read| {
            progress.bar(read, bytes)
        }))?;
        Ok(load_store(store)?)
    }
}

pub(super) fn check(database: &Database, report: &mut Report) -> Result<Store<Lmdb>, Finding> {
    let started = Instant::now();
    let store = database.import(0)?;
    let (seconds, keys, leases) = (started.elapsed().as_secs_f64(), store.live_keys(), store.leases().len());
    let users = store.auth().users().count();
    report.add(
        Level::Ok.finding(format!("the import took {seconds:.1} s (keys: {keys}, leases: {leases}, users: {users})")),
    );
    let KeysHash { hash, revision, .. } =
        hashkv::hash(&store, 0).map_err(|failure| Level::Error.finding(failure.message))?;
    let message =
        format!("the imported rows have the same hash as etcd's database; HashKV at revision {revision} is {hash}");
    report.add(Level::Ok.finding(message));
    report.figure("importSeconds", seconds);
    report.figure("keys", keys);
    report.figure("revision", revision);
    report.figure("hash", hash);
    check_version(&store, report);
    for alarm in store.alarms().iter() {
        report.add(match alarm.kind {
            AlarmKind::NoSpace => Level::Warning
                .finding("the NOSPACE alarm is active, and will stay so")
                .hint("compact, defragment and disarm it first"),
            _ => Level::Blocker.finding("the CORRUPT alarm is active").hint("replace the corrupt etcd member first"),
        });
    }
    Ok(store)
}

fn check_version(store: &Store<Lmdb>, report: &mut Report) {
    let membership = store.membership();
    let Some(version) = membership.cluster_version() else {
        return report.add(
            Level::Warning
                .finding("the data has no cluster version")
                .hint("make sure that all members run etcd 3.6 or 3.7"),
        );
    };
    let message = format!("the cluster version is {}.{}", version.major, version.minor);
    report.figure("clusterVersion", version.to_string());
    report.needs_upgrade = (version.major, version.minor) < (3, 6);
    report.add(match (version.major, version.minor) {
        (3, 6 | 7) => Level::Ok.finding(message),
        (3, 5) if membership.iter().len() == 1 => Level::Warning
            .finding(message)
            .hint("a single member can migrate, but cannot roll back to 3.5; upgrade to etcd 3.6 first"),
        _ => Level::Blocker.finding(message).hint("detcd joins only clusters of etcd 3.6 or 3.7"),
    });
    if membership.downgrade().enabled {
        report.add(
            Level::Blocker.finding("a downgrade is in progress").hint("finish it, or run etcdctl downgrade cancel"),
        );
    }
}
