//! The objects of an archive, on any storage. The storage needs no conditional writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use detcd_core::backup::catalog::Catalog;
use detcd_core::backup::ownership::Claim;
use detcd_core::backup::segment::{Segment, SegmentKind};
use detcd_io::store::checked::summary::Digests;
use futures_util::future::BoxFuture;

use crate::error::BackupError;
use crate::format::{self, Object};

const AGE_MAGIC: &[u8] = b"age-encryption.org/";
const CLAIM: &str = "claim";
const VERIFIED: &str = "verified";

pub type StorageFuture<'a, T> = BoxFuture<'a, Result<T, BackupError>>;

/// An object store. A request that fails may still take effect, even much later.
pub trait Storage: Send + Sync + 'static {
    /// Atomically and durably writes an object.
    fn put(&self, name: String, contents: Bytes) -> StorageFuture<'_, ()>;

    fn get(&self, name: String) -> StorageFuture<'_, Option<Bytes>>;

    /// The names and sizes of the objects below `directory` that sort after `after`, in any order.
    fn list(&self, directory: String, after: String) -> StorageFuture<'_, Vec<(String, u64)>>;

    /// Deletes the objects that exist, in any order.
    fn delete(&self, names: Vec<String>) -> StorageFuture<'_, ()>;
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

fn parse_name(name: &str) -> Option<(u64, (Segment, u32))> {
    let (timeline, name) = name.split_once('/').filter(|(timeline, _)| timeline.len() == 16)?;
    u64::from_str_radix(timeline, 16).ok().zip(Segment::parse(name))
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
        let mut timelines = BTreeMap::<u64, Catalog>::new();
        for (name, bytes) in self.storage.list(String::new(), String::new()).await? {
            if let Some((timeline, (segment, part))) = parse_name(&name) {
                timelines.entry(timeline).or_default().insert(segment, part, bytes);
            }
        }
        Ok(timelines)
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
        for (name, bytes) in self.storage.list(object_name(timeline, kind.directory()), after).await? {
            if let Some((_, (segment, part))) = parse_name(&name) {
                catalog.insert(segment, part, bytes);
            }
        }
        Ok(())
    }

    /// Uploads one part of a segment, and returns its stored size.
    pub(crate) async fn write(&self, name: String, digests: &Digests, body: &[u8]) -> Result<u64, BackupError> {
        let mut object = format::encode(&name, digests, body);
        if let Some(cipher) = &self.cipher {
            object = cipher.encrypt(&object)?;
        }
        let bytes = object.len() as u64;
        self.storage.put(name, object.into()).await.map(|()| bytes)
    }

    pub(crate) async fn read(&self, name: String) -> Result<Object, BackupError> {
        let Some(mut bytes) = self.storage.get(name.clone()).await? else { return Err(BackupError::Missing(name)) };
        if bytes.starts_with(AGE_MAGIC) {
            let Some(cipher) = &self.cipher else { return Err(BackupError::NoKey(name)) };
            bytes = cipher.decrypt(&name, &bytes)?.into();
        }
        Object::decode(&name, &bytes)
    }

    pub(crate) async fn claim(&self, timeline: u64) -> Result<Option<Claim>, BackupError> {
        Ok(self.read_pair(timeline, CLAIM).await?.map(|(term, nonce)| Claim { term, nonce }))
    }

    pub(crate) async fn set_claim(&self, timeline: u64, claim: Claim) -> Result<(), BackupError> {
        self.storage.put(object_name(timeline, CLAIM), encode_pair(claim.term, claim.nonce)).await
    }

    /// When a restore of the timeline was last verified, in Unix milliseconds.
    pub async fn verified_millis(&self, timeline: u64) -> Result<Option<u64>, BackupError> {
        Ok(self.read_pair(timeline, VERIFIED).await?.map(|(millis, _)| millis))
    }

    pub async fn set_verified(&self, timeline: u64, millis: u64, revision: i64) -> Result<(), BackupError> {
        self.storage.put(object_name(timeline, VERIFIED), encode_pair(millis, revision.cast_unsigned())).await
    }

    /// No restore needs these records, so a corrupt one counts as missing and is rewritten.
    async fn read_pair(&self, timeline: u64, name: &str) -> Result<Option<(u64, u64)>, BackupError> {
        Ok(self.storage.get(object_name(timeline, name)).await?.and_then(|record| decode_pair(&record)))
    }
}
