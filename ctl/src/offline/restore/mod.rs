//! Restores a backup as the data directory of one initial member of a new cluster. The files are in etcd's formats, so
//! both detcd and etcd can start on them.
//!
//! Everything is written under a temporary name and then renamed, so a crash leaves either a complete member or none.
//!
//! Reading order:
//! - [`arguments`]: the command line.
//! - This file.
//! - `forward`: replays a WAL on top of the backup.
//! - `rewrite`: rewrites the rows for the new cluster.

pub(super) mod arguments;
mod forward;
mod rewrite;

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use detcd_core::ids::{Index, Term};
use detcd_core::membership::Membership;
use detcd_core::raft::LogPosition;
use detcd_io::boot::execute::found_log;
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::plan::{Create, RESTORING};
use detcd_io::codec::member;
use detcd_io::disk::{Disk as _, RealDisk};
use detcd_io::fault::Fault;
use detcd_io::snap::{self, Snapshot};
use detcd_io::wal::{self, SnapshotRecord};
use detcd_proto::raftpb::ConfState;

use crate::offline::source::Source;
use crate::offline::{ToolError, appear, checksum, now, refused, remove};

/// The extension of a directory that is still being written.
const STAGED: &str = "restoring";

/// The parameters of one restore.
#[derive(Clone, Debug)]
struct Restore {
    /// The backup file or data directory.
    file: PathBuf,
    /// The directories to create.
    places: MemberPaths,
    /// The identity of the member and its cluster.
    cluster: Create,
    /// Whether to accept a file with a missing or wrong checksum.
    skips_hash_check: bool,
    /// Added to the revision, with all earlier history marked as compacted. Zero disables this.
    bump: i64,
    /// The last revision to keep; `None` keeps all.
    revision: Option<i64>,
    /// A WAL to replay on top of the backup.
    log: Option<PathBuf>,
}

impl Restore {
    /// Runs the restore and returns the revision of the newest row. After an error the directory contains no member.
    fn run(&self, patience: Duration) -> Result<i64, ToolError> {
        let source = Source::open(&self.file, patience)?;
        let is_checked = !self.skips_hash_check && !self.file.is_dir();
        let expected = is_checked.then(|| checksum::expected(&self.file)).transpose()?;
        let absolute = |path: &Path| std::path::absolute(path).map_err(Fault::disk("find", path));
        let (disk, member, wal_dir) =
            (RealDisk::default(), absolute(&self.places.member())?, absolute(&self.places.wal_dir)?);
        let is_apart = wal_dir != member.join("wal");
        if is_apart && (wal_dir.starts_with(&member) || member.starts_with(&wal_dir)) {
            return Err(refused(
                &wal_dir,
                "the log needs a directory of its own: name another one, or leave --wal-dir out".to_owned(),
            ));
        }
        let staged = member.with_file_name(RESTORING);
        let log = if is_apart { wal_dir.with_added_extension(STAGED) } else { staged.join("wal") };
        let _claim = now(self.claim(&disk))?;
        let clear = || [&log, &staged].into_iter().try_for_each(|path| remove(path));
        clear()?;
        let written = std::thread::scope(|scope| {
            // Verifying and restoring each read the whole file and take about as long, so run them concurrently.
            let checking = expected.map(|expected| scope.spawn(move || expected.check(&self.file)));
            let written = now(self.write(&disk, source, &staged, &log));
            checking.map_or(Ok(()), |checking| checking.join().expect("hashing does not panic")).and(written)
        });
        let restored = written.and_then(|revision| {
            // Rename the WAL first. No member starts on this WAL without its store, but etcd would bootstrap a new
            // cluster on a store without a WAL.
            if is_apart {
                now(appear(&disk, &log, &wal_dir))?;
            }
            now(appear(&disk, &staged, &member))?;
            Ok(revision)
        });
        // Cleanup is best effort; report the original error.
        restored.inspect_err(|_| drop(clear()))
    }

    /// Creates and locks the data directory. Fails if it holds anything that could be lost, or if the WAL directory
    /// exists.
    async fn claim(&self, disk: &RealDisk) -> Result<File, ToolError> {
        let MemberPaths { data_dir, wal_dir } = &self.places;
        disk.create_dir_all(data_dir).await.map_err(Fault::disk("create", data_dir))?;
        let claim = File::open(data_dir).map_err(Fault::disk("open", data_dir))?;
        claim.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => Fault::Locked { path: data_dir.clone() },
            TryLockError::Error(error) => Fault::disk("lock", data_dir)(error),
        })?;
        let names = disk.list(data_dir).await.map_err(Fault::disk("list", data_dir))?;
        let is_nothing = |name: &Path| name == "lost+found" || name.extension().is_some_and(|end| end == STAGED);
        if !names.iter().all(|name| is_nothing(name.as_ref())) {
            return Err(refused(data_dir, "data-dir not empty: move it away, or name another one".to_owned()));
        }
        if wal_dir.try_exists().map_err(Fault::disk("look for", wal_dir))? {
            return Err(refused(wal_dir, "wal-dir exists: move it away, or name another one".to_owned()));
        }
        Ok(claim)
    }

    /// Writes the store, `.snap` file and WAL of a member that has applied the bootstrap entries of all initial
    /// members.
    async fn write(&self, disk: &RealDisk, mut source: Source, staged: &Path, log: &Path) -> Result<i64, ToolError> {
        let (snap_dir, founders) = (staged.join("snap"), &self.cluster.founders);
        disk.create_dir_all(&snap_dir).await.map_err(Fault::disk("create", &snap_dir))?;
        let mark = LogPosition { term: Term(1), index: Index(founders.len() as u64) };
        let scratch = staged.join("replayed");
        if let Some(from) = &self.log {
            source = forward::forward(&source, from, self.revision.unwrap_or(i64::MAX), &scratch)?;
        }
        let revision = rewrite::database(&source, self, mark, &snap_dir.join("db"))?;
        drop(source);
        remove(&scratch)?;
        let conf_state =
            ConfState { voters: founders.iter().map(|founder| founder.id.0).collect(), ..ConfState::default() };
        let members = founders.iter().map(|founder| member::decode(&founder.context()).expect("it was just encoded"));
        let membership = Membership::restore(members, [], None).expect("founders differ from each other");
        let data = snap::membership::json(&membership).into();
        snap::save(disk, &snap_dir, &Snapshot { mark, conf_state: conf_state.clone(), data }).await?;
        let mut wal = found_log(disk, wal::Options::new(log), &self.cluster).await?;
        wal.save_mark(&SnapshotRecord { mark, conf_state: Some(conf_state) }).await?;
        wal.close().await?;
        disk.sync_dir(staged).await.map_err(Fault::disk("sync", staged))?;
        Ok(revision)
    }
}
