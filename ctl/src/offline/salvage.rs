//! Writes what is intact in a corrupt detcd store as a backup.
//!
//! The backup has the newest row of each key and no history, because a history with holes cannot be served. A key whose
//! newest value is corrupt is left out, so that no client mistakes an older value for the current one.

mod replay;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use detcd_core::ids::Revision;
use detcd_io::bbolt::write::Writer;
use detcd_io::fault::Fault;
use detcd_io::store::buckets::{self, Bucket, RevisionKey, RowHead, RowKind};
use detcd_io::store::lmdb::pages::PageFile;
use detcd_proto::authpb;
use prost::Message as _;

use self::replay::Replayed;
use super::inspection::{Checked, Inspection};
use crate::failure::Outcome;
use crate::new_file::NewFile;
use crate::text::{self, eprint_line};

const ROOT: &str = "root";
/// Bytes to buffer before they are written.
const WRITE_BYTES: usize = 1 << 20;

/// The newest row of each key that is not deleted.
#[derive(Default)]
struct LiveKeys {
    /// `None` if the value is corrupt.
    rows: BTreeMap<Box<[u8]>, Option<Revision>>,
    /// The store's revision.
    revision: i64,
}

/// `wal_dir` is the WAL that continues the store, if the store came from a data directory.
pub(super) fn run(store: &Path, wal_dir: Option<&Path>, inspection: &Inspection, output: &Path) -> Outcome {
    let live = LiveKeys::read(&mut PageFile::open(store)?)?;
    let mut backup = Backup::create(output)?;
    let mut pages = PageFile::open(store)?;
    for bucket in Bucket::ALL {
        backup.writer.bucket(bucket.name().as_bytes());
        match bucket {
            Bucket::Key => copy_keys(&mut pages, &live, &mut backup)?,
            // A CORRUPT alarm would make the restored cluster read-only.
            Bucket::Alarm => {}
            _ => copy_table(&mut pages, bucket, &live, inspection, &mut backup)?,
        }
    }
    backup.finish()?;
    let lost: Vec<_> = live.rows.iter().filter(|(_, row)| row.is_none()).map(|(key, _)| key).collect();
    lost.iter().for_each(|key| eprint_line(format!("lost key: {}", text::one_line(key))));
    if inspection.has_unknown_losses {
        eprint_line("Warning: keys that the lost rows changed are missing, outdated or no longer deleted");
    }
    let replayed = wal_dir.and_then(|wal_dir| replay_wal(&mut pages, wal_dir, inspection, output));
    let saved = replayed.as_ref().map_or(live.rows.len() - lost.len(), |replayed| replayed.keys);
    let revision = replayed.map_or(live.revision, |replayed| replayed.revision);
    eprint_line(format!("salvaged {saved} keys at revision {revision} to {}", output.display()));
    Ok(())
}

/// A failure is only a warning, because the backup is useful without the newest writes.
fn replay_wal(pages: &mut PageFile, wal_dir: &Path, inspection: &Inspection, output: &Path) -> Option<Replayed> {
    let warn = |cause: &dyn Display| {
        eprint_line(format!("Warning: the backup lacks any writes that are only in the WAL: {cause}"));
    };
    if inspection.applied.is_none() {
        warn(&"the store has lost its position in the WAL");
        return None;
    }
    // The backup has no alarms, so a replay would accept the writes that an alarm has rejected.
    if may_have_alarm(pages) {
        warn(&"an alarm may have rejected them");
        return None;
    }
    let replayed = replay::onto_backup(output, wal_dir).inspect_err(|error| warn(error)).ok()??;
    eprint_line(format!("replayed {} entries from {}", replayed.entries, wal_dir.display()));
    if !inspection.corrupt_tables.is_empty() {
        eprint_line("Warning: a replayed write that depends on a lost key, lease or user may have had another outcome");
    }
    Some(replayed)
}

fn may_have_alarm(pages: &mut PageFile) -> bool {
    let mut has_row = false;
    let result = pages.walk(Bucket::Alarm, &mut |_| {
        has_row = true;
        Ok(())
    });
    has_row || result.is_err()
}

impl LiveKeys {
    fn read(pages: &mut PageFile) -> Result<Self, Fault> {
        let main_revision = |key: &[u8]| RevisionKey::parse(key).map_or(1, |(revision, _)| revision.main);
        let newest = pages.summary().map_or(1, |summary| main_revision(&summary.newest));
        let mut live = Self { revision: newest, ..Self::default() };
        let format = pages.format();
        pages.walk(Bucket::Key, &mut |found| {
            let (key, user_key, is_intact) = match Checked::new(format, Bucket::Key, found) {
                Checked::Intact { key, value, .. } => {
                    (key, RowHead::read(&value).unwrap_or_default().key.to_vec(), true)
                }
                Checked::CorruptValue { key, user_key, .. } => (key, user_key, false),
                Checked::Lost(_) => return Ok(()),
            };
            live.revision = live.revision.max(main_revision(key));
            match RevisionKey::parse(key).filter(|_| !user_key.is_empty()) {
                Some((revision, RowKind::Put)) => live.rows.insert(user_key.into(), is_intact.then_some(revision)),
                Some((_, RowKind::Tombstone)) => live.rows.remove(&*user_key),
                None => None,
            };
            Ok(())
        })?;
        pages.walk(Bucket::Meta, &mut |found| {
            if let Checked::Intact { key: buckets::SCHEDULED_COMPACTION, value, .. } =
                Checked::new(format, Bucket::Meta, found)
            {
                live.revision = live.revision.max(main_revision(&value));
            }
            Ok(())
        })?;
        Ok(live)
    }
}

fn copy_keys(pages: &mut PageFile, live: &LiveKeys, backup: &mut Backup<'_>) -> Result<(), Fault> {
    let format = pages.format();
    let mut last_revision = 1;
    pages.walk(Bucket::Key, &mut |found| {
        let Checked::Intact { key, value, .. } = Checked::new(format, Bucket::Key, found) else { return Ok(()) };
        let newest = RowHead::read(&value).and_then(|head| *live.rows.get(head.key)?);
        let Some(revision) = newest.filter(|revision| RevisionKey::put(*revision).as_slice() == key) else {
            return Ok(());
        };
        last_revision = revision.main;
        backup.write_row(key, &value)
    })?;
    if last_revision < live.revision {
        // A restore bumps the revision from the last row. etcd's own bump leaves such an empty row too.
        backup.write_row(RevisionKey::put(Revision::new(live.revision, 0)).as_slice(), &[])?;
    }
    Ok(())
}

fn copy_table(
    pages: &mut PageFile,
    bucket: Bucket,
    live: &LiveKeys,
    inspection: &Inspection,
    backup: &mut Backup<'_>,
) -> Result<(), Fault> {
    let (format, mut rows) = (pages.format(), BTreeMap::<Vec<u8>, Vec<u8>>::new());
    pages.walk(bucket, &mut |found| {
        if let Checked::Intact { key, value, .. } = Checked::new(format, bucket, found) {
            rows.insert(key.into(), value.into());
        }
        Ok(())
    })?;
    if bucket == Bucket::Meta {
        let compacted = RevisionKey::put(Revision::new(live.revision, 0));
        rows.insert(buckets::SCHEDULED_COMPACTION.into(), compacted.as_slice().into());
        rows.remove(buckets::FINISHED_COMPACTION);
    }
    if bucket == Bucket::AuthUsers && inspection.corrupt_tables.contains(&bucket) && !rows.contains_key(ROOT.as_bytes())
    {
        eprint_line(
            "Warning: user root is lost and gets no valid password; see \"Reset a lost root password\" in the manual",
        );
        let root = authpb::User { name: ROOT.into(), roles: vec![ROOT.into()], ..Default::default() };
        rows.insert(ROOT.into(), root.encode_to_vec());
    }
    // If the setting is lost, a cluster with users must not come back without authentication.
    if bucket == Bucket::Auth && inspection.corrupt_tables.contains(&bucket) && inspection.has_users {
        eprint_line("Warning: it is unknown whether authentication was enabled; the backup has it enabled");
        rows.insert(buckets::AUTH_ENABLED.into(), vec![1]);
    }
    rows.iter().try_for_each(|(key, value)| backup.write_row(key, value))
}

/// A backup file that is being written.
struct Backup<'a> {
    writer: Writer,
    file: NewFile,
    path: &'a Path,
}

impl<'a> Backup<'a> {
    fn create(path: &'a Path) -> Result<Self, Fault> {
        Ok(Self { writer: Writer::new(), file: NewFile::create(path).map_err(Fault::disk("create", path))?, path })
    }

    fn write_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        // The walk yields only keys in order, but a format 1 store may have an empty one.
        if self.writer.accepts(key) {
            self.writer.row(key, value);
        }
        if self.writer.pending_bytes() < WRITE_BYTES { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> Result<(), Fault> {
        let (offset, pages) = self.writer.take();
        self.file.file().write_all_at(&pages, offset).map_err(Fault::disk("write", self.path))
    }

    /// Appends the checksum, and renames the file into place.
    fn finish(mut self) -> Result<(), Fault> {
        let finished = self.writer.finish();
        self.flush()?;
        let file = self.file.file();
        file.write_all_at(&finished.metas, 0)
            .and_then(|()| super::checksum::append_to(file))
            .map_err(Fault::disk("write", self.path))?;
        self.file.commit().map_err(Fault::disk("sync", self.path))
    }
}
