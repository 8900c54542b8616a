//! Compresses the user's value within a history row, with LZ4.
//!
//! The other fields stay readable, so a corrupt value can still be attributed to its key. LZ4 skips through input
//! without matches, which makes encrypted values cheap, and it decodes fast enough for lists and hashes.

use bytes::{Buf as _, BufMut as _};
use lz4_flex::block;

use crate::store::buckets;

/// Shorter values gain too little.
const VALUE_BYTES_MIN: usize = 512;
/// A value stays uncompressed unless it shrinks by this fraction, because every read pays for decoding.
const GAIN_DIVISOR: usize = 8;
/// LZ4 cannot expand further. Limits the allocation for a corrupt length.
const RATIO_MAX: usize = 255;

/// Locates the LZ4 block. It precedes the fields of a compressed row.
struct Descriptor {
    offset: usize,
    value_bytes: usize,
    block_bytes: usize,
}

pub(super) const DESCRIPTOR_BYTES: usize = 12;

impl Descriptor {
    fn take(body: &mut &[u8]) -> Option<Self> {
        let mut next = || body.try_get_u32().ok().map(|number| number as usize);
        let this = Self { offset: next()?, value_bytes: next()?, block_bytes: next()? };
        (this.block_bytes..=this.block_bytes.saturating_mul(RATIO_MAX)).contains(&this.value_bytes).then_some(this)
    }
}

/// Reuses its buffer for the rows of a transaction.
#[derive(Default)]
pub(super) struct Compressor {
    block: Vec<u8>,
}

impl Compressor {
    /// Appends the compressed form of an encoded `mvccpb.KeyValue`. Returns false, and appends nothing, if that would
    /// gain too little.
    pub(super) fn compress(&mut self, row: &[u8], out: &mut Vec<u8>) -> bool {
        if row.len() < VALUE_BYTES_MIN || u32::try_from(row.len()).is_err() {
            return false;
        }
        let Some(span) = buckets::value_span(row).filter(|span| VALUE_BYTES_MIN <= span.len()) else { return false };
        self.block.resize(self.block.len().max(block::get_maximum_output_size(span.len())), 0);
        let block_bytes =
            block::compress_into(&row[span.clone()], &mut self.block).expect("the buffer is large enough");
        if span.len() - span.len() / GAIN_DIVISOR < block_bytes {
            return false;
        }
        for number in [span.start, span.len(), block_bytes] {
            out.put_u32(number as u32);
        }
        for part in [&row[..span.start], &self.block[..block_bytes], &row[span.end..]] {
            out.put_slice(part);
        }
        true
    }
}

/// Restores the row, or returns `None` if the descriptor is invalid. The caller must verify the checksum.
pub(super) fn decompress(mut body: &[u8]) -> Option<Vec<u8>> {
    let Descriptor { offset, value_bytes, block_bytes } = Descriptor::take(&mut body)?;
    let (before, block) = (body.split_off(..offset)?, body.split_off(..block_bytes)?);
    let mut row = Vec::with_capacity(offset + value_bytes + body.len());
    row.extend_from_slice(before);
    row.resize(offset + value_bytes, 0);
    // An invalid block leaves a wrong value between intact fields, like any other corrupt value.
    let _ = block::decompress_into(block, &mut row[offset..]);
    row.extend_from_slice(body);
    Some(row)
}

/// How much shorter the value is than it would be uncompressed. Reads only the descriptor.
pub(super) fn saved_bytes(mut body: &[u8]) -> u64 {
    Descriptor::take(&mut body).map_or(0, |descriptor| (descriptor.value_bytes - descriptor.block_bytes) as u64)
}
