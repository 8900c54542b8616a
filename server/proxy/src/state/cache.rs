//! The LRU cache of serializable ranges.
//!
//! An entry is served only after a [`probe`] has confirmed the caller's permission and the revision. Writes therefore
//! may bypass the proxy.

use std::collections::BTreeMap;

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;

use super::{Caller, Epoch};

/// The estimated overhead of an entry.
const ENTRY_BYTES: usize = 512;

/// A caller and its encoded request.
pub(crate) type Key = (Caller, Bytes);

/// A transaction that returns the revision, and fails if the range is forbidden or `revision` is compacted. A member
/// authorizes both branches but executes only the first, so the cost does not depend on the size of the range.
pub(crate) fn probe(key: &Bytes, range_end: &Bytes, revision: i64) -> pb::TxnRequest {
    let count = |range_end| {
        let range = pb::RangeRequest { key: key.clone(), range_end, revision, ..Default::default() };
        let range = pb::RangeRequest { serializable: true, count_only: true, ..range };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
    };
    let success = (revision > 0).then(|| count(Bytes::new())).into_iter().collect();
    pb::TxnRequest { compare: Vec::new(), success, failure: vec![count(range_end.clone())] }
}

struct Entry {
    /// From before the request was sent.
    epoch: Epoch,
    header: pb::ResponseHeader,
    /// The encoded response without its header.
    body: Bytes,
    /// Whether the request names a revision, so that later writes do not affect it.
    is_pinned: bool,
    last_use: u64,
}

impl Entry {
    const fn is_valid_at(&self, header: &pb::ResponseHeader, epoch: Epoch) -> bool {
        // A cluster that was restored from a backup reuses revisions.
        let is_same_history = self.header.cluster_id == header.cluster_id && self.header.raft_term == header.raft_term;
        let is_current = self.header.revision == header.revision && self.epoch.writes == epoch.writes;
        is_same_history && self.epoch.connections == epoch.connections && (self.is_pinned || is_current)
    }
}

#[derive(Default)]
pub(crate) struct Cache {
    entries: BTreeMap<Key, Entry>,
    by_last_use: BTreeMap<u64, Key>,
    uses: u64,
    bytes: usize,
    bytes_max: usize,
    /// The header of the latest response.
    latest: pb::ResponseHeader,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
}

fn size((caller, request): &Key, body: &Bytes) -> usize {
    ENTRY_BYTES + caller.bytes() + request.len() + body.len()
}

impl Cache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether a probe could lead to a hit.
    pub(crate) fn may_hit(&self, key: &Key, epoch: Epoch) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.is_valid_at(&self.latest, epoch))
    }

    /// Returns the cached body if it is valid at `header`, which comes from a successful probe.
    pub(crate) fn get(&mut self, key: &Key, header: pb::ResponseHeader, epoch: Epoch) -> Option<Bytes> {
        self.latest = header;
        let Entry { body, is_pinned, .. } = self.remove(key).filter(|entry| entry.is_valid_at(&header, epoch))?;
        self.hits += 1;
        self.insert(key, header, epoch, body.clone(), is_pinned);
        Some(body)
    }

    pub(crate) fn insert(&mut self, key: &Key, header: pb::ResponseHeader, epoch: Epoch, body: Bytes, is_pinned: bool) {
        self.latest = header;
        self.remove(key);
        let bytes = size(key, &body);
        if self.bytes_max < bytes {
            return;
        }
        while self.bytes_max < self.bytes + bytes
            && let Some((_, oldest)) = self.by_last_use.pop_first()
        {
            self.remove(&oldest);
        }
        self.uses += 1;
        self.bytes += bytes;
        self.by_last_use.insert(self.uses, key.clone());
        self.entries.insert(key.clone(), Entry { epoch, header, body, is_pinned, last_use: self.uses });
    }

    fn remove(&mut self, key: &Key) -> Option<Entry> {
        let entry = self.entries.remove(key)?;
        self.by_last_use.remove(&entry.last_use);
        self.bytes -= size(key, &entry.body);
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH: Epoch = Epoch { connections: 0, writes: 0 };

    fn key(token: &'static str) -> Key {
        (Caller { token: Some(token.into()), requires_leader: false }, "request".into())
    }

    fn at(revision: i64) -> pb::ResponseHeader {
        pb::ResponseHeader { revision, ..Default::default() }
    }

    #[test]
    fn entry_is_served_only_to_its_caller_and_at_its_revision() {
        let mut cache = Cache::new(1 << 20);
        cache.insert(&key("a"), at(5), EPOCH, "latest".into(), false);
        cache.insert(&key("b"), at(5), EPOCH, "pinned".into(), true);
        assert_eq!(cache.get(&key("c"), at(5), EPOCH), None);
        assert_eq!(cache.get(&key("a"), at(5), EPOCH), Some("latest".into()));
        assert_eq!(cache.get(&key("a"), at(6), EPOCH), None);
        assert_eq!(cache.get(&key("b"), at(6), EPOCH), Some("pinned".into()));
        assert_eq!(cache.get(&key("b"), pb::ResponseHeader { cluster_id: 1, ..at(6) }, EPOCH), None);
    }

    #[test]
    fn write_invalidates_unpinned_entries_even_if_the_revision_repeats() {
        let mut cache = Cache::new(1 << 20);
        for is_pinned in [false, true] {
            cache.insert(&key("a"), at(5), EPOCH, "old".into(), is_pinned);
            assert_eq!(cache.get(&key("a"), at(5), Epoch { writes: 1, ..EPOCH }).is_some(), is_pinned);
        }
    }

    #[test]
    fn least_recently_used_entry_is_evicted_at_the_byte_limit() {
        let mut cache = Cache::new(25_000);
        for (token, bytes) in [("a", 10_000), ("b", 10_000), ("c", 10_000), ("d", 30_000)] {
            cache.get(&key("a"), at(1), EPOCH);
            cache.insert(&key(token), at(1), EPOCH, vec![0; bytes].into(), false);
        }
        assert_eq!(["a", "b", "c", "d"].map(|token| cache.may_hit(&key(token), EPOCH)), [true, false, true, false]);
    }
}
