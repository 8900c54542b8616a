//! Reads segments for other purposes than their rows: to check them, and for their times.

use detcd_core::backup::catalog::Catalog;
use detcd_core::backup::segment::Segment;
use detcd_core::backup::times::Selection;
use detcd_io::store::buckets::Bucket;
use detcd_io::store::checked::row::checksum;
use detcd_io::store::checked::summary::Digests;
use futures_util::{Stream, StreamExt as _, stream};

use crate::archive::{Archive, object_name};
use crate::error::BackupError;
use crate::tables::{CONCURRENT_DOWNLOADS, RELATIVE};

/// Reads every complete segment of a timeline, and compares its rows with the recorded hashes.
pub fn check_all(archive: &Archive, timeline: u64, catalog: &Catalog) -> impl Stream<Item = Result<(), BackupError>> {
    stream::iter(catalog.complete())
        .map(move |segment| check(archive, timeline, segment))
        .buffered(CONCURRENT_DOWNLOADS)
}

async fn check(archive: &Archive, timeline: u64, segment: &Segment) -> Result<(), BackupError> {
    let mut found = Digests::default();
    for part in 1..=segment.parts {
        let object = archive.read(object_name(timeline, &segment.name(part))).await?;
        for table in Bucket::ALL {
            let digest = &mut found[table.position()];
            object.scan(table, &mut |key, value| {
                digest.add(checksum(table, key, value));
                Ok(())
            })?;
            let is_whole = part == segment.parts && (segment.base.is_none() || !RELATIVE.contains(&table));
            if is_whole && *digest != object.digests[table.position()] {
                return Err(BackupError::corrupt(
                    &object.name,
                    "its rows do not match the hash recorded at backup time",
                ));
            }
        }
    }
    Ok(())
}

/// Completes a selection with the times in its objects. Returns whether users or roles changed between its two
/// uploads: such changes have no time.
pub async fn refine(
    archive: &Archive,
    timeline: u64,
    catalog: &Catalog,
    selection: &mut Selection,
    millis: u64,
) -> Result<bool, BackupError> {
    let read = |segment: &Segment| archive.read(object_name(timeline, &segment.name(1)));
    let upload = if catalog.is_complete(&selection.upload) { &selection.upload } else { selection.plan.last_whole() };
    let upload = read(upload).await?;
    selection.is_disputed |= upload.timing.is_disputed;
    let Some(next) = selection.next else { return Ok(false) };
    let next = match read(&next).await {
        // After a key rotation, the earlier key still restores the earlier upload.
        Err(BackupError::NoKey(_) | BackupError::WrongKey(_)) => return Ok(false),
        result => result?,
    };
    selection.is_disputed |= next.timing.is_disputed;
    selection.refine(catalog, &next.timing.samples, millis);
    let differs = |table: Bucket| upload.digests[table.position()] != next.digests[table.position()];
    Ok([Bucket::Auth, Bucket::AuthRoles, Bucket::AuthUsers].into_iter().any(differs))
}
