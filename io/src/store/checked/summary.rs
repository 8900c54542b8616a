//! The summary that each transaction commits with its rows. Row checksums cannot show that a row is missing, extra or
//! stale; the summary's digests do.

use bytes::{Buf as _, BufMut as _};
use twox_hash::XxHash3_64;

use crate::fault::Fault;
use crate::mutants::mutated;
use crate::store::buckets::Bucket;

/// The format version that commits write. Earlier releases refuse it, so they never mistake a compressed row for a
/// corrupt one.
pub const VERSION: u8 = 3;
/// The version without compression and fragments.
const VERSION_PLAIN: u8 = 2;

/// The number of rows in a table and the wrapping sum of their checksums. It does not depend on the order of changes.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct TableDigest {
    pub rows: u64,
    pub sum: u64,
}

impl TableDigest {
    pub const fn add(&mut self, checksum: u64) {
        (self.rows, self.sum) = (self.rows.wrapping_add(1), self.sum.wrapping_add(checksum));
    }

    pub const fn remove(&mut self, checksum: u64) {
        (self.rows, self.sum) = (self.rows.wrapping_sub(1), self.sum.wrapping_sub(checksum));
    }

    /// Compares the digest of the rows that were read with the committed one.
    ///
    /// # Errors
    /// They differ.
    pub fn verify(self, bucket: Bucket, committed: Self) -> Result<(), Fault> {
        if mutated!(DigestUnchecked) {
            return Ok(());
        }
        let table = bucket.name();
        let found = self.rows;
        let expected = committed.rows;
        if found != expected {
            return Err(Fault::store_corrupt(format!("table {table} has {found} rows instead of {expected}")));
        }
        if self.sum != committed.sum {
            return Err(Fault::store_corrupt(format!("table {table} has a stale or altered row")));
        }
        Ok(())
    }
}

/// The digests of all tables, in the order of [`Bucket::ALL`].
pub type Digests = [TableDigest; Bucket::ALL.len()];

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Summary {
    /// The number of transactions committed to this file.
    pub sequence: u64,
    pub digests: Digests,
    /// The highest key ever written to table `key`, even if it has been removed.
    pub newest: Vec<u8>,
    /// Rows of table `key` up to here may link to removed rows. All later ones form an unbroken chain.
    pub unlinked: Vec<u8>,
    /// How much larger the rows would be without compression.
    pub saved_bytes: u64,
}

impl Summary {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.put_u64(self.sequence);
        for digest in self.digests {
            out.put_u64(digest.rows);
            out.put_u64(digest.sum);
        }
        for key in [&self.newest, &self.unlinked] {
            out.put_u16(u16::try_from(key.len()).expect("LMDB limits keys to 511 bytes"));
            out.put_slice(key);
        }
        out.put_u64(self.saved_bytes);
        out.put_u64(XxHash3_64::oneshot(&out));
        out
    }

    /// # Errors
    /// The summary is corrupt, or a later release wrote it.
    pub fn decode(encoded: &[u8]) -> Result<Self, Fault> {
        let corrupt = || Fault::store_corrupt("the summary fails its checksum");
        let (body, checksum) = encoded.split_last_chunk().ok_or_else(corrupt)?;
        if XxHash3_64::oneshot(body) != u64::from_be_bytes(*checksum) {
            return Err(corrupt());
        }
        match body.split_first() {
            Some((&version @ (VERSION_PLAIN | VERSION), fields)) => {
                Self::decode_fields(version, fields).ok_or_else(corrupt)
            }
            Some((version, _)) => {
                let cause = format!("its format version is {version}; run the release that wrote it");
                Err(Fault::Store { action: "open", cause })
            }
            None => Err(corrupt()),
        }
    }

    fn decode_fields(version: u8, mut fields: &[u8]) -> Option<Self> {
        let mut summary = Self { sequence: fields.try_get_u64().ok()?, ..Self::default() };
        for digest in &mut summary.digests {
            *digest = TableDigest { rows: fields.try_get_u64().ok()?, sum: fields.try_get_u64().ok()? };
        }
        for key in [&mut summary.newest, &mut summary.unlinked] {
            let length = fields.try_get_u16().ok()?;
            *key = fields.split_off(..usize::from(length))?.to_vec();
        }
        if version != VERSION_PLAIN {
            summary.saved_bytes = fields.try_get_u64().ok()?;
        }
        fields.is_empty().then_some(summary)
    }
}
