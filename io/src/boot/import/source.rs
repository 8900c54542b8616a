//! Reads an etcd database for import: its buckets, the metadata needed for validation, and all rows in detcd's bucket
//! order.
//!
//! Invariant: rows are returned as etcd stored them, except for the storage version, which is set to what etcd would
//! write after startup.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::membership::{Member, Membership, Version};

use crate::bbolt::read::{self, Cursor, Reader};
use crate::codec::member;
use crate::disk::{Access, Disk, File};
use crate::fault::Fault;
use crate::store::batch::Applied;
use crate::store::buckets::{self, Bucket, KEY_BYTES_MAX, RevisionKey};
use crate::store::crc::Crc32c;
use crate::store::storage_version_for;

/// Row limit for the meta, cluster and members buckets. etcd stores only a handful of rows in them.
const SMALL_ROWS_MAX: usize = 1_000;
/// Row limit for `members_removed`, which etcd never prunes.
const REMOVED_ROWS_MAX: usize = 100_000;

/// The rows of a bucket that is held in memory.
type SmallBucket = BTreeMap<Bytes, Bytes>;

/// An open etcd database.
pub(super) struct Source<F> {
    reader: Reader<F>,
    path: PathBuf,
    trees: BTreeMap<Bucket, read::Bucket>,
    meta: SmallBucket,
    applied: Applied,
}

/// An iterator over the rows of one bucket.
pub(super) enum Rows<'a, F> {
    /// Read from the file.
    OnDisk(&'a Path, Bucket, Cursor<'a, F>),
    /// Read from memory.
    InMemory(std::collections::btree_map::Iter<'a, Bytes, Bytes>),
}

/// A fingerprint of a sequence of rows, used to verify a copy.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Digest {
    rows: u64,
    bytes: u64,
    crc: u32,
}

/// Computes a [`Digest`] incrementally.
pub(super) struct DigestBuilder {
    rows: u64,
    pub(super) bytes: u64,
    crc: Crc32c,
}

impl DigestBuilder {
    pub(super) fn new() -> Self {
        Self { rows: 0, bytes: 0, crc: Crc32c::of(&[]) }
    }

    pub(super) fn add(&mut self, bucket: Bucket, key: &[u8], value: &[u8]) {
        self.rows += 1;
        self.bytes += (key.len() + value.len()) as u64;
        [bucket.name().as_bytes(), key, value].into_iter().for_each(|part| self.crc.add(part));
    }

    pub(super) fn finish(mut self) -> Digest {
        Digest { rows: self.rows, bytes: self.bytes, crc: self.crc.crc() }
    }
}

impl Digest {
    pub(super) const fn rows(&self) -> u64 {
        self.rows
    }

    pub(super) const fn hash(&self) -> u32 {
        self.crc
    }
}

impl<F: File> Source<F> {
    /// Opens the database at `path` and reads its metadata.
    pub(super) async fn open<D: Disk<File = F>>(disk: &D, path: PathBuf) -> Result<Self, Fault> {
        Self::open_with_page_limit(disk, path, u64::MAX).await
    }

    /// Like [`Self::open`], but a page of more than `page_bytes_max` is an error.
    pub(super) async fn open_with_page_limit<D: Disk<File = F>>(
        disk: &D,
        path: PathBuf,
        page_bytes_max: u64,
    ) -> Result<Self, Fault> {
        let file = disk.open(&path, Access::Read).await.map_err(Fault::disk("open", &path))?;
        let reader = Reader::open(file, path.clone()).await?.limit_pages(page_bytes_max);
        let mut trees = BTreeMap::new();
        for tree in reader.buckets().await? {
            let Some(bucket) = Bucket::ALL.into_iter().find(|bucket| bucket.name().as_bytes() == tree.name.as_ref())
            else {
                let cause = format!("holds a bucket \"{}\", which etcd 3.7 does not have", tree.name.escape_ascii());
                return Err(Fault::Inconsistent { path, cause });
            };
            trees.insert(bucket, tree);
        }
        let mut source = Self { reader, path, trees, meta: SmallBucket::new(), applied: Applied::default() };
        source.meta = source.read_small_bucket(Bucket::Meta).await?;
        source.applied = Applied {
            index: Index(source.meta_u64(buckets::APPLIED_INDEX)?),
            term: Term(source.meta_u64(buckets::APPLIED_TERM)?),
        };
        let target_version = source.storage_version().await?;
        source.meta.remove(buckets::STORAGE_VERSION);
        source.meta.extend(
            target_version.map(|target_version| (Bytes::from_static(buckets::STORAGE_VERSION), target_version)),
        );
        Ok(source)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The index and term of the last applied entry.
    pub(super) const fn applied(&self) -> Applied {
        self.applied
    }

    /// A string that distinguishes this state of the file from any other.
    pub(super) fn identity(&self) -> String {
        let meta = self.reader.meta();
        format!("transaction {} with {} pages, applied {}\n", meta.txid, meta.high_water, self.applied.index)
    }

    /// The current and the removed members.
    pub(super) async fn membership(&self) -> Result<Membership, Fault> {
        let rows = self.read_small_bucket(Bucket::Members).await?;
        let decode = |(key, value): (&Bytes, &Bytes)| {
            member::decode(value).map_err(|error| self.invalid(format!("member {}: {error}", key.escape_ascii())))
        };
        let members = rows.iter().map(decode).collect::<Result<Vec<Member>, Fault>>()?;
        let rows = self.read_small_bucket(Bucket::MembersRemoved).await?;
        let parse = |key: &Bytes| {
            buckets::parse_member_key(key)
                .ok_or_else(|| self.invalid(format!("removed member {}: not an id", key.escape_ascii())))
        };
        let removed = rows.keys().map(parse).collect::<Result<Vec<MemberId>, Fault>>()?;
        Membership::restore(members, removed, None)
            .ok_or_else(|| self.invalid("members: an id is both a member and removed".to_owned()))
    }

    /// Looks up one row of a small bucket.
    pub(super) async fn row(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        Ok(self.read_small_bucket(bucket).await?.remove(key))
    }

    /// The rows of a bucket, in key order.
    pub(super) fn rows(&self, bucket: Bucket) -> Rows<'_, F> {
        match self.trees.get(&bucket) {
            Some(tree) if bucket != Bucket::Meta => Rows::OnDisk(&self.path, bucket, self.reader.rows(tree)),
            _ => Rows::InMemory(if bucket == Bucket::Meta { self.meta.iter() } else { EMPTY_BUCKET.iter() }),
        }
    }

    pub(super) fn invalid(&self, cause: String) -> Fault {
        Fault::Inconsistent { path: self.path.clone(), cause }
    }

    async fn read_small_bucket(&self, bucket: Bucket) -> Result<SmallBucket, Fault> {
        let mut rows = SmallBucket::new();
        let Some(tree) = self.trees.get(&bucket) else { return Ok(rows) };
        let rows_max = match bucket {
            Bucket::MembersRemoved => REMOVED_ROWS_MAX,
            _ => SMALL_ROWS_MAX,
        };
        let mut cursor = self.reader.rows(tree);
        while let Some((key, value)) = cursor.next().await? {
            if rows.len() == rows_max {
                return Err(self.invalid(format!("more than {rows_max} rows in bucket {}", bucket.name())));
            }
            rows.insert(key, value);
        }
        Ok(rows)
    }

    fn meta_u64(&self, key: &'static [u8]) -> Result<u64, Fault> {
        let Some(bytes) = self.meta.get(key) else { return Ok(0) };
        let bytes = bytes.as_ref().try_into();
        bytes.map(u64::from_be_bytes).map_err(|_| self.invalid(format!("{}: not eight bytes", key.escape_ascii())))
    }

    /// The storage version to use from now on. It follows the cluster version, whatever was stored before, as etcd
    /// would set it soon after startup.
    async fn storage_version(&self) -> Result<Option<Bytes>, Fault> {
        let version = |label: &str, bytes: &Bytes| {
            let parsed = std::str::from_utf8(bytes).ok().and_then(Version::parse);
            parsed.ok_or_else(|| self.invalid(format!("{label} \"{}\": not a version", bytes.escape_ascii())))
        };
        let stored = self.meta.get(buckets::STORAGE_VERSION);
        if let Some(stored) = stored.map(|bytes| version("storage version", bytes)).transpose()?
            && storage_version_for(stored) != Some(stored)
        {
            return Err(self.invalid(format!("version \"{stored}\" is not supported")));
        }
        let cluster = self.row(Bucket::Cluster, buckets::CLUSTER_VERSION).await?;
        let cluster = cluster.map(|bytes| version("cluster version", &bytes)).transpose()?;
        Ok(cluster.and_then(storage_version_for).map(|target_version| Bytes::from(target_version.to_string())))
    }
}

static EMPTY_BUCKET: SmallBucket = SmallBucket::new();

impl<F: File> Rows<'_, F> {
    /// Returns the next row, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<(Bytes, Bytes)>, Fault> {
        match self {
            Self::InMemory(rows) => Ok(rows.next().map(|(key, value)| (key.clone(), value.clone()))),
            Self::OnDisk(path, bucket, cursor) => {
                let Some((key, value)) = cursor.next().await? else { return Ok(None) };
                if is_invalid_revision_key(*bucket, &key) {
                    let cause =
                        format!("the key bucket has a row under \"{}\", which is not a revision", key_preview(&key));
                    return Err(Fault::Corrupt { file: path.to_path_buf(), offset: cursor.offset(), cause });
                }
                if KEY_BYTES_MAX < key.len() {
                    let (table, bytes) = (bucket.name(), key.len());
                    let cause = format!("bucket {table} has a key of {bytes} bytes, too long for this version");
                    return Err(Fault::Inconsistent { path: path.to_path_buf(), cause });
                }
                Ok(Some((key, value)))
            }
        }
    }
}

fn is_invalid_revision_key(bucket: Bucket, key: &[u8]) -> bool {
    bucket == Bucket::Key && RevisionKey::parse(key).is_none_or(|(revision, _)| revision.main <= 0)
}

fn key_preview(key: &[u8]) -> String {
    key[..key.len().min(32)].escape_ascii().to_string()
}
