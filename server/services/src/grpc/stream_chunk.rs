//! Chooses the number of keys in the next chunk of a range stream. This is etcd's rule, which targets the request size
//! limit.

use detcd_proto::etcdserverpb as pb;

/// Keys in the first chunk.
const INITIAL_KEYS: usize = 10;

/// Splits a complete response into chunks of at most `target_bytes`, or of one key. As in any range stream, only the
/// last chunk has the header, the count and the `more` flag.
pub(super) fn split_response(mut whole: pb::RangeResponse, target_bytes: usize) -> Vec<pb::RangeResponse> {
    let mut chunks = Vec::new();
    let mut bytes = 0;
    for kv in std::mem::take(&mut whole.kvs) {
        let kv_bytes = prost::Message::encoded_len(&kv);
        if target_bytes < bytes + kv_bytes && !whole.kvs.is_empty() {
            chunks.push(pb::RangeResponse { kvs: std::mem::take(&mut whole.kvs), ..pb::RangeResponse::default() });
            bytes = 0;
        }
        bytes += kv_bytes;
        whole.kvs.push(kv);
    }
    chunks.push(whole);
    chunks
}

/// Adaptive chunk size of one stream.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct ChunkSize {
    keys: usize,
    target_bytes: usize,
}

impl ChunkSize {
    #[must_use]
    pub(super) const fn new(target_bytes: usize) -> Self {
        Self { keys: INITIAL_KEYS, target_bytes }
    }

    /// Keys in the next chunk.
    #[must_use]
    pub(super) const fn keys(&self) -> usize {
        self.keys
    }

    /// A chunk of `keys` keys was too large for the free memory.
    pub(super) const fn halve(&mut self, keys: usize) {
        assert!(1 < keys, "a chunk has at least one key");
        self.keys = keys / 2;
    }

    /// Adapts to a chunk of `bytes`: doubles the key count below half the target, and halves it above twice the target.
    pub(super) const fn on_chunk(&mut self, bytes: usize) {
        if bytes < self.target_bytes / 2 {
            self.keys = self.keys.saturating_mul(2);
        } else if bytes > self.target_bytes * 2 && self.keys > 1 {
            self.keys /= 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_size_doubles_below_target_and_halves_above_it() {
        let mut size = ChunkSize::new(1000);
        size.on_chunk(499);
        assert_eq!(size.keys(), 20);
        size.on_chunk(500);
        size.on_chunk(2000);
        assert_eq!(size.keys(), 20);
        size.on_chunk(2001);
        assert_eq!(size.keys(), 10);
        for _ in 0..9 {
            size.on_chunk(9999);
        }
        assert_eq!(size.keys(), 1);
    }
}
