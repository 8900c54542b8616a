//! The rows of a backup, in one pass into a database of the new cluster: other members, another place in the log, and everything else as it was.

use std::collections::BTreeMap;
use std::path::Path;

use detcd_core::ids::Revision;
use detcd_core::raft::LogPosition;
use detcd_io::bbolt::read::{Cursor, Reader};
use detcd_io::bbolt::write::Writer;
use detcd_io::disk::{Access, Disk as _, File as _, RealDisk, RealFile};
use detcd_io::fault::Fault;
use detcd_io::store::buckets::{self, Bucket, RevisionKey};

use super::Restore;
use crate::offline::{ToolError, refused};

/// What is gathered before it is written.
const WRITE_BYTES: usize = 1 << 20;

/// Rows that are added to a table, or take the place of others.
type NewRows = BTreeMap<Vec<u8>, Vec<u8>>;

/// The new file.
struct Output<'a> {
    writer: Writer,
    file: RealFile,
    path: &'a Path,
    source: &'a Path,
}

/// Writes the database of a member that has applied everything up to `mark`, durably but for its name. Answers the revision of its newest row.
pub(super) async fn database(
    disk: &RealDisk,
    restore: &Restore,
    mark: LogPosition,
    path: &Path,
) -> Result<i64, ToolError> {
    let source = &restore.file;
    let file = disk.open(source, Access::Read).await.map_err(Fault::disk("open", source))?;
    let reader = Reader::open(file, source.clone()).await?;
    let tables = reader.buckets().await?;
    for needed in [Bucket::Key, Bucket::Members, Bucket::Meta].map(Bucket::name) {
        if !tables.iter().any(|table| table.name == needed) {
            return Err(refused(source, format!("is no backup of etcd or detcd: it has no table {needed}")));
        }
    }
    let file = disk.open(path, Access::CreateNew).await.map_err(Fault::disk("create", path))?;
    let (mut output, mut revision) = (Output { writer: Writer::new(), file, path, source }, 0);
    // In the order of their names, so the revision is known before `meta`.
    for table in &tables {
        output.writer.bucket(&table.name);
        let rows = reader.rows(table);
        match Bucket::ALL.into_iter().find(|bucket| table.name == bucket.name()) {
            Some(Bucket::Key) => revision = output.keys(rows, restore.bump).await?,
            Some(Bucket::Members) => {
                let founders = restore.cluster.founders.iter();
                output.add(founders.map(|one| (buckets::member_key(one.id).into(), one.context())).collect()).await?;
            }
            Some(Bucket::MembersRemoved) => {}
            Some(Bucket::Meta) => output.merge(rows, meta(mark, (restore.bump > 0).then_some(revision))).await?,
            _ => output.merge(rows, NewRows::new()).await?,
        }
    }
    let finished = output.writer.finish();
    output.flush().await?;
    output.file.write_all_at(&finished.metas, 0).await.map_err(Fault::disk("write", path))?;
    output.file.sync_all().await.map_err(Fault::disk("sync", path))?;
    Ok(revision)
}

fn meta(mark: LogPosition, compacted: Option<i64>) -> NewRows {
    let place = [(buckets::APPLIED_INDEX, mark.index.0), (buckets::APPLIED_TERM, mark.term.0)];
    let mut rows = NewRows::from(place.map(|(key, number)| (key.into(), number.to_be_bytes().into())));
    rows.extend(compacted.map(|main| (buckets::SCHEDULED_COMPACTION.into(), first_of(main).as_slice().into())));
    rows
}

fn first_of(main: i64) -> RevisionKey {
    RevisionKey::put(Revision { main, sub: 0 })
}

impl Output<'_> {
    /// Copies the history, and ends it with an empty row `bump` revisions later, as etcd does.
    async fn keys(&mut self, mut rows: Cursor<'_, RealFile>, bump: i64) -> Result<i64, ToolError> {
        let mut revision = 0_i64;
        while let Some((key, value)) = rows.next().await? {
            revision = RevisionKey::parse(&key).ok_or_else(|| self.damaged("a row is under no revision"))?.0.main;
            self.row(&key, &value).await?;
        }
        if bump > 0 {
            revision = revision.checked_add(bump).ok_or_else(|| self.damaged("its revision is near the largest"))?;
            self.row(first_of(revision).as_slice(), &[]).await?;
        }
        Ok(revision)
    }

    async fn merge(&mut self, mut rows: Cursor<'_, RealFile>, mut new: NewRows) -> Result<(), ToolError> {
        while let Some((key, value)) = rows.next().await? {
            let later = new.split_off(&key[..]);
            self.add(std::mem::replace(&mut new, later)).await?;
            if !new.contains_key(&key[..]) {
                self.row(&key, &value).await?;
            }
        }
        self.add(new).await
    }

    async fn add(&mut self, new: NewRows) -> Result<(), ToolError> {
        for (key, value) in new {
            self.row(&key, &value).await?;
        }
        Ok(())
    }

    async fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), ToolError> {
        if !self.writer.takes(key) {
            return Err(self.damaged("rows are out of order"));
        }
        self.writer.row(key, value);
        if WRITE_BYTES <= self.writer.pending_bytes() {
            self.flush().await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), Fault> {
        let (offset, pages) = self.writer.take();
        self.file.write_all_at(&pages, offset).await.map_err(Fault::disk("write", self.path))
    }

    fn damaged(&self, cause: &str) -> ToolError {
        refused(self.source, format!("{cause}: the backup is damaged, take another one"))
    }
}
