//! The objects of an archive, on any storage. The storage needs no conditional writes, and may be write-once.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use detcd_core::backup::catalog::{Catalog, Part};
use detcd_core::backup::ownership::Claim;
use detcd_core::backup::record::{self, Format, Record, Records};
use detcd_core::backup::segment::{Segment, SegmentKind};
use detcd_core::backup::standing::TimelineEnd;
use futures_util::future::BoxFuture;

use crate::error::BackupError;
use crate::format::Object;

const AGE_MAGIC: &[u8] = b"age-encryption.org/";
/// The two records of format 1, which are overwritten.
const LEGACY_CLAIM: &str = "claim";
const LEGACY_VERIFIED: &str = "verified";
const DELETE_BATCH: usize = 1_000;
const READS_OF_DAMAGE: usize = 3;

pub type StorageFuture<'a, T> = BoxFuture<'a, Result<T, BackupError>>;

#[derive(Clone, Debug)]
pub struct Listed {
    pub name: String,
    pub bytes: u64,
    /// The modification time, by the storage's clock.
    pub stored_millis: u64,
}

/// An object store. A request that fails may still take effect, even much later.
pub trait Storage: Send + Sync + 'static {
    /// Atomically and durably writes an object.
    fn put(&self, name: String, contents: Bytes) -> StorageFuture<'_, ()>;

    fn get(&self, name: String) -> StorageFuture<'_, Option<Bytes>>;

    /// The objects below `directory` that sort after `after`, in any order.
    fn list(&self, directory: String, after: String) -> StorageFuture<'_, Vec<Listed>>;

    /// Deletes the objects that exist, in any order. Returns how many are gone: a lock or a policy keeps the others.
    fn delete(&self, names: Vec<String>) -> StorageFuture<'_, usize>;
}

/// Encrypts and decrypts whole objects in the age format.
pub trait Cipher: Send + Sync + 'static {
    fn encrypt(&self, plaintext: &[u8]) -> Result<Vec<u8>, BackupError>;

    /// `name` is for error messages.
    fn decrypt(&self, name: &str, ciphertext: &[u8]) -> Result<Vec<u8>, BackupError>;
}

#[derive(Clone)]
pub struct Archive {
    pub storage: Arc<dyn Storage>,
    pub cipher: Option<Arc<dyn Cipher>>,
}

/// The name of a timeline's object within the archive.
#[must_use]
pub fn object_name(timeline: u64, name: &str) -> String {
    format!("{timeline:016x}/{name}")
}

/// The timeline, the segment and the part that an object belongs to.
#[must_use]
pub fn parse_name(name: &str) -> Option<(u64, (Segment, u32))> {
    let (timeline, name) = name.split_once('/').filter(|(timeline, _)| timeline.len() == 16)?;
    u64::from_str_radix(timeline, 16).ok().zip(Segment::parse(name))
}

fn parse_part(object: &Listed) -> Option<(u64, Part)> {
    let (timeline, (segment, number)) = parse_name(&object.name)?;
    Some((timeline, Part { segment, number, bytes: object.bytes, stored_millis: object.stored_millis }))
}

#[must_use]
pub fn is_encrypted(object: &[u8]) -> bool {
    object.starts_with(AGE_MAGIC)
}

/// The contents of a small record: two decimal numbers and a newline.
pub(crate) fn encode_pair(first: u64, second: u64) -> Bytes {
    format!("{first} {second}\n").into()
}

pub(crate) fn decode_pair(record: &[u8]) -> Option<(u64, u64)> {
    let (first, second) = str::from_utf8(record).ok()?.strip_suffix('\n')?.split_once(' ')?;
    first.parse().ok().zip(second.parse().ok())
}

impl Archive {
    /// Lists all timelines. Objects with other names are ignored.
    pub async fn timelines(&self) -> Result<BTreeMap<u64, Catalog>, BackupError> {
        let mut timelines = BTreeMap::<u64, Vec<Part>>::new();
        for (timeline, part) in self.storage.list(String::new(), String::new()).await?.iter().filter_map(parse_part) {
            timelines.entry(timeline).or_default().push(part);
        }
        let to_catalog = |(timeline, parts)| {
            let mut catalog = Catalog::default();
            catalog.extend(parts);
            (timeline, catalog)
        };
        Ok(timelines.into_iter().map(to_catalog).collect())
    }

    /// The latest restore point of each timeline that has one. It reads no segment, so it needs no decryption key.
    pub async fn timeline_ends(&self) -> Result<Vec<TimelineEnd>, BackupError> {
        let mut ends = Vec::new();
        for (timeline, mut catalog) in self.timelines().await? {
            let records = self.records(timeline).await?;
            catalog.mark_corrupt(&records.corrupt_segments());
            let claims = records.claims().chain(self.legacy_claim(timeline).await?);
            ends.extend(TimelineEnd::of(timeline, &catalog, claims));
        }
        Ok(ends)
    }

    /// Adds the segments of one kind, from a Raft index on, to `catalog`.
    pub(crate) async fn list(
        &self,
        timeline: u64,
        kind: SegmentKind,
        from_index: u64,
        catalog: &mut Catalog,
    ) -> Result<(), BackupError> {
        let after = object_name(timeline, &kind.name_before(from_index));
        let objects = self.storage.list(object_name(timeline, kind.directory()), after).await?;
        catalog.extend(objects.iter().filter_map(parse_part).map(|(_, part)| part));
        Ok(())
    }

    /// Encrypts an object, if the archive has recipients.
    pub(crate) fn seal(&self, object: Vec<u8>) -> Result<Bytes, BackupError> {
        match &self.cipher {
            Some(cipher) => cipher.encrypt(&object).map(Bytes::from),
            None => Ok(object.into()),
        }
    }

    /// Writes a new object. Write-once storage refuses the retry of a request that has taken effect.
    pub(crate) async fn create(&self, name: String, contents: Bytes) -> Result<(), BackupError> {
        let result = self.storage.put(name.clone(), contents.clone()).await;
        if result.as_ref().is_err_and(BackupError::is_refusal)
            && self.storage.get(name).await.ok() == Some(Some(contents))
        {
            return Ok(());
        }
        result
    }

    /// Deletes objects of a timeline, oldest first, and returns how many remain. It stops at a batch that is refused
    /// entirely, because the later objects are locked too.
    pub(crate) async fn delete(&self, timeline: u64, names: &[String]) -> Result<usize, BackupError> {
        let mut remaining = names.len();
        for batch in names.chunks(DELETE_BATCH) {
            match self.storage.delete(batch.iter().map(|name| object_name(timeline, name)).collect()).await? {
                0 => break,
                deleted => remaining = remaining.saturating_sub(deleted),
            }
        }
        Ok(remaining)
    }

    /// Deletes a timeline, but no foreign object in its directory. Returns how many parts of segments remain.
    pub async fn delete_timeline(&self, timeline: u64, catalog: &Catalog) -> Result<usize, BackupError> {
        let names = catalog.segments().flat_map(|segment| catalog.parts(segment).map(|part| segment.name(part)));
        let remaining = self.delete(timeline, &names.collect::<Vec<_>>()).await?;
        if remaining == 0 {
            let records = self.records_after(timeline, record::BEFORE_ALL).await?;
            let names = records.iter().map(Record::name).chain([LEGACY_CLAIM, LEGACY_VERIFIED].map(str::to_owned));
            self.delete(timeline, &names.collect::<Vec<_>>()).await?;
        }
        Ok(remaining)
    }

    /// Damage is recorded for good and causes a snapshot, so one bad response does not establish it.
    pub(crate) async fn read(&self, name: String) -> Result<Object, BackupError> {
        for _ in 1..READS_OF_DAMAGE {
            match self.read_once(name.clone()).await {
                Err(error) if error.damaged_object().is_some() => {}
                result => return result,
            }
        }
        self.read_once(name).await
    }

    async fn read_once(&self, name: String) -> Result<Object, BackupError> {
        let Some(mut bytes) = self.storage.get(name.clone()).await? else { return Err(BackupError::Missing(name)) };
        if is_encrypted(&bytes) {
            let Some(cipher) = &self.cipher else { return Err(BackupError::NoKey(name)) };
            bytes = cipher.decrypt(&name, &bytes)?.into();
        }
        Object::decode(&name, &bytes)
    }

    /// The claims, and the results of verifications.
    pub async fn records(&self, timeline: u64) -> Result<Records, BackupError> {
        self.records_after(timeline, record::AFTER_PROBES).await
    }

    pub(crate) async fn records_after(&self, timeline: u64, after: &str) -> Result<Records, BackupError> {
        let objects = self.storage.list(object_name(timeline, record::DIRECTORY), object_name(timeline, after)).await?;
        let parse = |object: &Listed| Some((Record::parse(object.name.split_once('/')?.1)?, object.stored_millis));
        Ok(Records::new(objects.iter().filter_map(parse).collect()))
    }

    pub async fn add_record(&self, timeline: u64, record: Record) -> Result<(), BackupError> {
        // Some stores take an empty object for a directory.
        self.create(object_name(timeline, &record.name()), Bytes::from_static(b"\n")).await
    }

    pub(crate) async fn legacy_claim(&self, timeline: u64) -> Result<Option<Claim>, BackupError> {
        Ok(self.read_pair(timeline, LEGACY_CLAIM).await?.map(|(term, nonce)| Claim { term, nonce }))
    }

    pub(crate) async fn set_legacy_claim(&self, timeline: u64, claim: Claim) -> Result<(), BackupError> {
        self.storage.put(object_name(timeline, LEGACY_CLAIM), encode_pair(claim.term, claim.nonce)).await
    }

    /// When a restore of the timeline was last verified, in Unix milliseconds.
    pub async fn verified_millis(&self, timeline: u64, records: &Records) -> Option<u64> {
        // Another user may own this record.
        let legacy = self.read_pair(timeline, LEGACY_VERIFIED).await.ok().flatten();
        records.verified_millis().max(legacy.map(|(millis, _)| millis))
    }

    pub async fn set_verified(&self, timeline: u64, millis: u64, revision: i64) -> Result<(), BackupError> {
        self.add_record(timeline, Record::Passed { millis, revision }).await?;
        if self.records(timeline).await?.format(self.legacy_claim(timeline).await?, &[None]) == Format::V1 {
            self.storage
                .put(object_name(timeline, LEGACY_VERIFIED), encode_pair(millis, revision.cast_unsigned()))
                .await?;
        }
        Ok(())
    }

    /// No restore needs these records, so a corrupt one counts as missing and is rewritten.
    async fn read_pair(&self, timeline: u64, name: &str) -> Result<Option<(u64, u64)>, BackupError> {
        Ok(self.storage.get(object_name(timeline, name)).await?.and_then(|record| decode_pair(&record)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use futures_util::FutureExt as _;

    use super::*;

    /// Refuses all writes, and responds to reads from a script.
    struct Scripted(Mutex<Vec<Option<Bytes>>>);

    impl Storage for Scripted {
        fn put(&self, name: String, _: Bytes) -> StorageFuture<'_, ()> {
            Box::pin(async { Err(BackupError::Denied(name)) })
        }

        fn get(&self, _: String) -> StorageFuture<'_, Option<Bytes>> {
            Box::pin(async { Ok(self.0.lock().unwrap().remove(0)) })
        }

        fn list(&self, _: String, _: String) -> StorageFuture<'_, Vec<Listed>> {
            unreachable!()
        }

        fn delete(&self, _: Vec<String>) -> StorageFuture<'_, usize> {
            unreachable!()
        }
    }

    fn archive(reads: &[Option<Bytes>]) -> Archive {
        Archive { storage: Arc::new(Scripted(Mutex::new(reads.to_vec()))), cipher: None }
    }

    #[test]
    fn object_is_damaged_only_if_every_read_shows_it() {
        let read = |last| archive(&[None, Some("cut".into()), last]).read("a".into()).now_or_never().unwrap();
        assert!(matches!(read(Some(AGE_MAGIC.into())), Err(BackupError::NoKey(_))));
        assert!(matches!(read(None), Err(BackupError::Missing(_))));
    }

    #[test]
    fn refused_put_succeeds_only_if_an_earlier_attempt_has_stored_the_object() {
        let create = |stored| archive(&[stored]).create("a".into(), "new".into()).now_or_never().unwrap().is_ok();
        assert_eq!([Some("new".into()), Some("old".into()), None].map(create), [true, false, false]);
    }
}
