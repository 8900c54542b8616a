//! The bytes of an archive object, before encryption. `docs/reference/backup-format.md` specifies them.
//!
//! Invariant: no input makes the decoder panic, or allocate more than the largest valid block.

use bytes::{Buf as _, BufMut as _, Bytes};
use detcd_core::backup::record::Format;
use detcd_core::backup::times::RevisionTime;
use detcd_io::store::buckets::Bucket;
use detcd_io::store::checked::summary::{Digests, TableDigest};
use twox_hash::XxHash3_64;

use crate::error::BackupError;

pub(crate) const MAGIC: &[u8] = b"detcd-backup";
/// LZ4 expands no input by more than this.
const EXPANSION_MAX: usize = 255;
/// One chunk plus two of the largest rows that a Raft message can carry.
const BLOCK_BYTES_MAX: usize = 129 << 20;

/// Appends a row to the uncompressed contents of a block.
pub(crate) fn put_row(rows: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    put_field(rows, key);
    put_field(rows, value);
}

/// Compresses rows of one table, and appends them to the body of an object.
pub(crate) fn put_block(body: &mut Vec<u8>, table: Bucket, rows: &[u8]) {
    body.put_u8(table.position() as u8);
    body.put_u32(rows.len() as u32);
    put_field(body, &lz4_flex::block::compress(rows));
}

fn put_field(out: &mut Vec<u8>, field: &[u8]) {
    out.put_u32(u32::try_from(field.len()).expect("values are smaller than 4 GiB"));
    out.put_slice(field);
}

pub(crate) fn take_field<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = input.try_get_u32().ok()?;
    input.split_off(..length as usize)
}

/// What format 2 records about the time of a segment, in its first part.
#[derive(Debug, Default)]
pub(crate) struct Timing {
    pub(crate) is_disputed: bool,
    pub(crate) samples: Vec<RevisionTime>,
}

/// `digests` describes the rows of the whole segment.
pub(crate) fn encode(format: Format, name: &str, digests: &Digests, timing: &Timing, body: &[u8]) -> Vec<u8> {
    let mut object = Vec::with_capacity(body.len() + 512);
    object.put_slice(MAGIC);
    object.put_u8(format as u8);
    put_field(&mut object, name.as_bytes());
    digests.iter().flat_map(|digest| [digest.rows, digest.sum]).for_each(|number| object.put_u64(number));
    if format == Format::V2 {
        object.put_u8(timing.is_disputed.into());
        let numbers = timing.samples.iter().flat_map(|sample| [sample.millis, sample.revision.cast_unsigned()]);
        put_field(&mut object, &numbers.flat_map(u64::to_be_bytes).collect::<Vec<u8>>());
    }
    object.put_slice(body);
    object.put_u64(XxHash3_64::oneshot(&object));
    object
}

/// An object whose checksum is valid.
#[derive(Debug)]
pub(crate) struct Object {
    pub(crate) name: String,
    pub(crate) digests: Digests,
    pub(crate) timing: Timing,
    blocks: Vec<Block>,
}

#[derive(Debug)]
struct Block {
    table: Bucket,
    uncompressed_bytes: usize,
    compressed: Bytes,
}

/// Receives the key and the value of each row.
pub type OnRow<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), BackupError> + 'a;

impl Object {
    pub(crate) fn decode(name: &str, bytes: &Bytes) -> Result<Self, BackupError> {
        let corrupt = |cause: &str| BackupError::corrupt(name, cause);
        let (contents, checksum) = bytes.split_last_chunk().ok_or_else(|| corrupt("it is truncated"))?;
        if XxHash3_64::oneshot(contents) != u64::from_be_bytes(*checksum) {
            return Err(corrupt("it fails its checksum"));
        }
        let (format, mut fields) = match contents.strip_prefix(MAGIC).and_then(<[u8]>::split_first) {
            Some((1, fields)) => (Format::V1, fields),
            Some((2, fields)) => (Format::V2, fields),
            Some((&version, _)) => return Err(BackupError::Version { name: name.to_owned(), version }),
            None => return Err(corrupt("it is not a detcd backup")),
        };
        if take_field(&mut fields) != Some(name.as_bytes()) {
            return Err(corrupt("it was uploaded under another name"));
        }
        Self::decode_fields(format, name, bytes, fields).ok_or_else(|| corrupt("it is malformed"))
    }

    fn decode_fields(format: Format, name: &str, bytes: &Bytes, mut fields: &[u8]) -> Option<Self> {
        let mut object =
            Self { name: name.to_owned(), digests: Digests::default(), timing: Timing::default(), blocks: Vec::new() };
        for digest in &mut object.digests {
            *digest = TableDigest { rows: fields.try_get_u64().ok()?, sum: fields.try_get_u64().ok()? };
        }
        if format == Format::V2 {
            object.timing.is_disputed = fields.try_get_u8().ok()? != 0;
            let mut samples = take_field(&mut fields)?;
            while !samples.is_empty() {
                let (millis, revision) = (samples.try_get_u64().ok()?, samples.try_get_i64().ok()?);
                object.timing.samples.push(RevisionTime { millis, revision });
            }
        }
        while let Ok(table) = fields.try_get_u8() {
            let table = *Bucket::ALL.get(usize::from(table))?;
            let uncompressed_bytes = fields.try_get_u32().ok()? as usize;
            let compressed = bytes.slice_ref(take_field(&mut fields)?);
            if BLOCK_BYTES_MAX.min(compressed.len().saturating_mul(EXPANSION_MAX)) < uncompressed_bytes {
                return None;
            }
            object.blocks.push(Block { table, uncompressed_bytes, compressed });
        }
        Some(object)
    }

    pub(crate) fn has_table(&self, table: Bucket) -> bool {
        self.blocks.iter().any(|block| block.table == table)
    }

    pub(crate) fn scan(&self, table: Bucket, on_row: &mut OnRow<'_>) -> Result<(), BackupError> {
        let mut buffer = Vec::new();
        let malformed = || BackupError::corrupt(&self.name, "a block is malformed");
        for block in self.blocks.iter().filter(|block| block.table == table) {
            buffer.resize(block.uncompressed_bytes, 0);
            if lz4_flex::block::decompress_into(&block.compressed, &mut buffer).ok() != Some(block.uncompressed_bytes) {
                return Err(malformed());
            }
            let mut rows = buffer.as_slice();
            while !rows.is_empty() {
                let (key, value) = take_field(&mut rows).zip(take_field(&mut rows)).ok_or_else(malformed)?;
                on_row(key, value)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_rows(name: &str, object: &[u8]) -> Result<usize, BackupError> {
        let mut count = 0;
        Object::decode(name, &Bytes::copy_from_slice(object))?.scan(Bucket::Key, &mut |_, _| {
            count += 1;
            Ok(())
        })?;
        Ok(count)
    }

    #[test]
    fn altered_truncated_renamed_and_newer_objects_are_rejected() {
        let (mut rows, mut body) = (Vec::new(), Vec::new());
        put_row(&mut rows, b"key", &[7; 100]);
        put_block(&mut body, Bucket::Key, &rows);
        let object = encode(Format::V2, "a", &Digests::default(), &Timing::default(), &body);
        assert_eq!(count_rows("a", &object).unwrap(), 1);
        assert!(count_rows("b", &object).is_err());
        for offset in 0..object.len() {
            let mut altered = object.clone();
            altered[offset] ^= 0x80;
            assert!(count_rows("a", &altered).is_err() && count_rows("a", &object[..offset]).is_err());
            altered.truncate(object.len() - 8);
            altered.put_u64(XxHash3_64::oneshot(&altered));
            assert_eq!(matches!(count_rows("a", &altered), Err(BackupError::Version { .. })), offset == MAGIC.len());
        }
    }
}
