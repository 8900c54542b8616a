//! Generates one client's requests: all request types, on a small set of keys that all clients share.
//!
//! Every written value is unique, so a read identifies the write that it observed. Requests are valid, except for a few
//! that etcd rejects with an error, such as `ignore_value` on a missing key or a future revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_proto::{etcdserverpb as pb, mvccpb};

use super::invalid_requests;
use super::keys::Keys;
use crate::check::request_rules::REQUEST_BYTES_MAX;
use crate::random::{chance, pick, rng_for};
use crate::record::{KvRequest, KvResponse, Outcome};
use crate::scenario::keyspace::LargeKeyspace;
use crate::scenario::options::{Load, Weights};

/// The request generator of one client.
pub struct Workload {
    client: u64,
    rng: Entropy,
    /// For transactions that put a key that they also delete.
    rewrite_rng: Entropy,
    /// For invalid requests.
    invalid_rng: Entropy,
    /// For bulk requests on a large key space.
    bulk_rng: Entropy,
    /// For large value sizes.
    size_rng: Entropy,
    keys: Keys,
    load: Load,
    value_count: u64,
    /// The highest revision that the client has seen.
    revision: i64,
    /// The highest compaction revision that the client knows of.
    compacted: i64,
    /// The last known mod revision and version of each key.
    known_keys: BTreeMap<Bytes, (i64, i64)>,
}

/// Value sizes in bytes: above a WAL segment, above a peer message, just below the request limit, and too large for a
/// request.
const LARGE_VALUE_SIZES: [usize; 4] = [100_000, 1_100_000, 1_500_000, REQUEST_BYTES_MAX];
/// In a large key space, most requests span at most this many keys.
const NARROW_KEYS_MAX: u64 = 30;
const ASCEND: i32 = 1;
const DESCEND: i32 = 2;

impl Workload {
    /// Creates the generator for `client`.
    #[must_use]
    pub fn new(client: u64, seed: u64, load: &Load) -> Self {
        Self {
            client,
            rng: Entropy::seeded(seed),
            rewrite_rng: rng_for(seed, "rewr"),
            invalid_rng: rng_for(seed, "laws"),
            bulk_rng: rng_for(seed, "crow"),
            size_rng: rng_for(seed, "size"),
            keys: Keys::from_load(load),
            load: load.clone(),
            value_count: 0,
            revision: 1,
            compacted: 0,
            known_keys: BTreeMap::new(),
        }
    }

    /// Generates the next request.
    pub fn draw(&mut self) -> KvRequest {
        if chance(&mut self.invalid_rng, self.load.invalid_per_mille) {
            let key = self.keys.draw(&mut self.invalid_rng);
            self.value_count += 1;
            let value = format!("{}:{};", self.client, self.value_count).into();
            return invalid_requests::draw(&mut self.invalid_rng, key, value);
        }
        if let Some(bulk) = self.load.large_keyspace
            && chance(&mut self.bulk_rng, bulk.bulk_per_mille)
        {
            return self.bulk_request(bulk);
        }
        let Weights { put, range, stream, delete, txn, hash, compact } = self.load.weights;
        let mut roll = self.rng.draw(0, put + range + stream + delete + txn + hash + compact - 1);
        let mut is_selected = |weight: u64| {
            let is_hit = roll < weight;
            roll = roll.saturating_sub(weight);
            is_hit
        };
        if is_selected(range) {
            KvRequest::Range(self.range())
        } else if is_selected(stream) {
            KvRequest::Stream(self.streamable_range())
        } else if is_selected(delete) {
            KvRequest::Delete(self.delete())
        } else if is_selected(txn) {
            let is_rewrite = chance(&mut self.rewrite_rng, self.load.rewrite_per_mille);
            KvRequest::Txn(if is_rewrite { self.rewrite() } else { self.txn(2) })
        } else if is_selected(hash) {
            KvRequest::HashKv(self.hash())
        } else if is_selected(compact) {
            KvRequest::Compact(self.compact())
        } else {
            let key = self.key();
            let mut put = self.put(key);
            self.maybe_enlarge(&mut put);
            KvRequest::Put(put)
        }
    }

    /// Occasionally pads the value of a put to a large size.
    fn maybe_enlarge(&mut self, put: &mut pb::PutRequest) {
        if !put.ignore_value && chance(&mut self.size_rng, self.load.values.large_per_mille) {
            let size = pick(&mut self.size_rng, &LARGE_VALUE_SIZES);
            let mut value = Vec::from(std::mem::take(&mut put.value));
            value.resize(size, b'.');
            put.value = value.into();
        }
    }

    /// Updates the known revisions and key versions from a response.
    pub fn observe(&mut self, request: &KvRequest, outcome: &Outcome) {
        let Outcome::Success(response) = outcome else { return };
        let revision = response.header().map_or(0, |header| header.revision);
        self.revision = self.revision.max(revision);
        match (request, response) {
            (KvRequest::Put(request), KvResponse::Put(_)) => {
                let version = self.known_keys.get(&request.key).map_or(0, |known| known.1);
                self.known_keys.insert(request.key.clone(), (revision, version + 1));
            }
            (KvRequest::Compact(request), _) => self.compacted = self.compacted.max(request.revision),
            (_, KvResponse::Range(response)) => self.observe_kvs(&response.kvs),
            _ => {}
        }
    }

    fn observe_kvs(&mut self, kvs: &[mvccpb::KeyValue]) {
        for kv in kvs {
            let known = self.known_keys.entry(kv.key.clone()).or_default();
            if known.0 < kv.mod_revision {
                *known = (kv.mod_revision, kv.version);
            }
        }
    }

    fn key(&mut self) -> Bytes {
        self.keys.draw(&mut self.rng)
    }

    /// Generates a globally unique value.
    fn value(&mut self) -> Bytes {
        self.value_count += 1;
        let mut value = format!("{}:{};", self.client, self.value_count).into_bytes();
        let size = self.rng.draw(0, self.load.values.bytes_max) as usize;
        // Random bytes do not compress.
        if chance(&mut self.rng, 300) {
            while value.len() + 8 <= size {
                value.extend(self.rng.bytes::<8>());
            }
        }
        // A sector-sized run of zeros looks like a torn write.
        let filler = if chance(&mut self.rng, 100) { 0 } else { b'.' };
        value.resize(value.len().max(size), filler);
        value.into()
    }

    fn put(&mut self, key: Bytes) -> pb::PutRequest {
        let ignore_value = chance(&mut self.rng, 50);
        let value = if ignore_value { Bytes::new() } else { self.value() };
        // A client that holds no leases can still keep the lease that a key is attached to.
        let (ignore_lease, prev_kv) = (chance(&mut self.rng, 50), chance(&mut self.rng, 300));
        pb::PutRequest { key, value, ignore_value, ignore_lease, prev_kv, lease: 0 }
    }

    /// Picks a single key, a key range or all keys.
    fn key_range(&mut self) -> (Bytes, Bytes) {
        match self.rng.draw(0, 9) {
            0..=5 => (self.key(), Bytes::new()),
            6.. if self.is_narrow() => self.narrow_range(),
            6 => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
            7 => (self.key(), Bytes::from_static(b"\0")),
            _ => (self.key(), self.key()),
        }
    }

    /// Picks zero, a past revision or one in the near future.
    fn read_revision(&mut self) -> i64 {
        match self.rng.draw(0, 9) {
            0..=5 => 0,
            6 => self.rng.draw(1, self.revision.max(1).cast_unsigned()).cast_signed(),
            7 | 8 => {
                let floor = self.compacted.clamp(1, self.revision.max(1));
                self.rng.draw(floor.cast_unsigned(), self.revision.max(1).cast_unsigned()).cast_signed()
            }
            _ => self.revision + self.rng.draw(0, 3).cast_signed(),
        }
    }

    /// Picks an arbitrary revision or the compaction revision, at which the compaction computed its own hash.
    fn hash(&mut self) -> pb::HashKvRequest {
        let revision = if chance(&mut self.rng, 300) { self.compacted } else { self.read_revision() };
        pb::HashKvRequest { revision }
    }

    /// Usually compacts at or slightly below the newest revision, sometimes at one that is too old or too new.
    fn compact(&mut self) -> pb::CompactionRequest {
        let revision = match self.rng.draw(0, 9) {
            0 => self.read_revision(),
            1..=4 => self.revision,
            _ => (self.revision - self.rng.draw(0, 60).cast_signed()).max(0),
        };
        pb::CompactionRequest { revision, physical: chance(&mut self.rng, 300) }
    }

    fn streamable_range(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.key_range();
        pb::RangeRequest {
            key,
            range_end,
            revision: self.read_revision(),
            limit: pick(&mut self.rng, &[0, 0, 0, 1, 5]),
            serializable: chance(&mut self.rng, 300),
            keys_only: chance(&mut self.rng, 100),
            count_only: chance(&mut self.rng, 100),
            ..pb::RangeRequest::default()
        }
    }

    fn range(&mut self) -> pb::RangeRequest {
        let mut request = self.streamable_range();
        if chance(&mut self.rng, 200) {
            // Sort targets other than the key can tie. Those requests have no limit, or the set of returned keys would
            // be ambiguous.
            request.sort_order = pick(&mut self.rng, &[ASCEND, DESCEND]);
            request.sort_target = pick(&mut self.rng, &[0, 1, 2, 3, 4]);
            if request.sort_target != 0 {
                request.limit = 0;
            }
        }
        if chance(&mut self.rng, 100) {
            let bound = self.rng.draw(1, self.revision.max(1).cast_unsigned()).cast_signed();
            match self.rng.draw(0, 3) {
                0 => request.min_mod_revision = bound,
                1 => request.max_mod_revision = bound,
                2 => request.min_create_revision = bound,
                _ => request.max_create_revision = bound,
            }
        }
        request
    }

    /// Decides whether to restrict a request to a few keys. Applies only to a large key space.
    fn is_narrow(&mut self) -> bool {
        self.load.large_keyspace.is_some() && !chance(&mut self.bulk_rng, 50)
    }

    /// Picks a range of a few adjacent keys.
    fn narrow_range(&mut self) -> (Bytes, Bytes) {
        self.adjacent_range(NARROW_KEYS_MAX)
    }

    /// Picks a range end a few keys after `key`.
    fn narrow_range_end(&mut self, key: &Bytes) -> Bytes {
        self.keys.after(key, self.bulk_rng.draw(1, NARROW_KEYS_MAX))
    }

    fn adjacent_range(&mut self, max_keys: u64) -> (Bytes, Bytes) {
        let (first, count) = self.keys.random_span(&mut self.bulk_rng, max_keys);
        (self.keys.name(first), self.keys.name(first + count))
    }

    /// Generates a request that is only meaningful in a large key space.
    fn bulk_request(&mut self, bulk_request: LargeKeyspace) -> KvRequest {
        let max_keys = 10 * bulk_request.puts_max;
        match self.bulk_rng.draw(0, 399) {
            0..=199 => KvRequest::Txn(self.bulk_put(bulk_request.puts_max)),
            200..=259 => {
                let ((key, range_end), prev_kv) = (self.adjacent_range(max_keys), chance(&mut self.bulk_rng, 500));
                KvRequest::Delete(pb::DeleteRangeRequest { key, range_end, prev_kv })
            }
            260 => {
                let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
                KvRequest::Delete(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
            }
            261..=330 => {
                let (key, range_end) = self.adjacent_range(max_keys);
                KvRequest::Range(pb::RangeRequest { key, range_end, ..self.range() })
            }
            331..=390 => {
                let (key, range_end) = self.adjacent_range(max_keys);
                KvRequest::Stream(pb::RangeRequest { key, range_end, ..self.streamable_range() })
            }
            391..=393 => KvRequest::HashKv(self.hash()),
            _ => {
                let (key, range_end) = (Bytes::from_static(b"k"), Bytes::from_static(b"l"));
                let mut request = pb::RangeRequest { key, range_end, ..self.range() };
                if request.sort_target == 0 {
                    request.limit = pick(&mut self.bulk_rng, &[0, 700, 1_100]);
                }
                KvRequest::Range(request)
            }
        }
    }

    /// Generates a transaction that puts short values to many adjacent keys.
    fn bulk_put(&mut self, max_keys: u64) -> pb::TxnRequest {
        let (first, count) = self.keys.random_span(&mut self.bulk_rng, max_keys);
        let put = |number: u64| {
            self.value_count += 1;
            let value = format!("{}:{};", self.client, self.value_count).into();
            let put = pb::PutRequest { key: self.keys.name(number), value, ..pb::PutRequest::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        let success = (first..first + count).map(put).collect();
        pb::TxnRequest { compare: Vec::new(), success, failure: Vec::new() }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let key = self.key();
        let range_end = match self.rng.draw(0, 9) {
            0..=2 if self.load.large_keyspace.is_some() => self.narrow_range_end(&key),
            0 => Bytes::from_static(b"\0"),
            1 | 2 => self.key(),
            _ => Bytes::new(),
        };
        pb::DeleteRangeRequest { key, range_end, prev_kv: chance(&mut self.rng, 500) }
    }

    /// Generates a transaction whose branches write each key at most once.
    fn txn(&mut self, depth: u64) -> pb::TxnRequest {
        let compare_count = self.rng.draw(0, 2);
        let (first, count) = match self.load.large_keyspace {
            None => (0, self.keys.count),
            Some(_) => self.keys.random_span(&mut self.bulk_rng, NARROW_KEYS_MAX),
        };
        let mut unused_keys: Vec<Bytes> = (first..first + count).map(|number| self.keys.name(number)).collect();
        pb::TxnRequest {
            compare: (0..compare_count).map(|_| self.compare()).collect(),
            success: self.ops(&mut unused_keys, depth),
            failure: self.ops(&mut unused_keys, depth),
        }
    }

    fn ops(&mut self, unused_keys: &mut Vec<Bytes>, depth: u64) -> Vec<pb::RequestOp> {
        use pb::request_op::Request;
        let count = self.rng.draw(0, 3);
        let mut ops = Vec::new();
        for _ in 0..count {
            let request = match self.rng.draw(0, 9) {
                0..=4 => match self.take_key(unused_keys) {
                    Some(key) => Request::RequestPut(self.put(key)),
                    None => Request::RequestRange(self.range()),
                },
                5 | 6 => match self.take_key(unused_keys) {
                    Some(key) => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                        key,
                        range_end: Bytes::new(),
                        prev_kv: chance(&mut self.rng, 500),
                    }),
                    None => Request::RequestRange(self.range()),
                },
                7 if depth > 0 => {
                    let compare_count = self.rng.draw(0, 1);
                    Request::RequestTxn(pb::TxnRequest {
                        compare: (0..compare_count).map(|_| self.compare()).collect(),
                        success: self.ops(unused_keys, depth - 1),
                        failure: self.ops(unused_keys, depth - 1),
                    })
                }
                _ => Request::RequestRange(self.range()),
            };
            ops.push(pb::RequestOp { request: Some(request) });
        }
        ops
    }

    /// Generates a transaction that both puts and deletes a key, in either order. It is valid only because the
    /// duplicate-key check treats an open-ended range delete as covering no keys.
    fn rewrite(&mut self) -> pb::TxnRequest {
        use pb::request_op::Request;
        let last = self.keys.count - 1;
        let (first, second) = (self.rewrite_rng.draw(0, last), self.rewrite_rng.draw(0, last));
        let name = |number: u64| self.keys.name(number);
        let prev_kv = chance(&mut self.rewrite_rng, 500);
        let delete =
            pb::DeleteRangeRequest { key: name(first.min(second)), range_end: Bytes::from_static(b"\0"), prev_kv };
        self.value_count += 1;
        let value = format!("{}:{};", self.client, self.value_count).into();
        let put = pb::PutRequest { key: name(first.max(second)), value, prev_kv, ..pb::PutRequest::default() };
        let mut requests = vec![Request::RequestDeleteRange(delete), Request::RequestPut(put)];
        if chance(&mut self.rewrite_rng, 200) {
            requests.reverse();
        }
        let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
        pb::TxnRequest { compare: Vec::new(), success, failure: Vec::new() }
    }

    fn take_key(&mut self, unused_keys: &mut Vec<Bytes>) -> Option<Bytes> {
        let last = unused_keys.len().checked_sub(1)?;
        let index = self.rng.draw(0, last as u64) as usize;
        Some(unused_keys.swap_remove(index))
    }

    fn compare(&mut self) -> pb::Compare {
        use pb::compare::TargetUnion;
        let key = self.key();
        let (mod_revision, version) = self.known_keys.get(&key).copied().unwrap_or_default();
        let offset = pick(&mut self.rng, &[0, 0, 0, 1]);
        let (target, operand) = match self.rng.draw(0, 5) {
            0 => (0, TargetUnion::Version(version + offset)),
            1 => (1, TargetUnion::CreateRevision(pick(&mut self.rng, &[0, mod_revision]))),
            2 => (3, TargetUnion::Value(self.value())),
            _ => (2, TargetUnion::ModRevision(mod_revision + offset)),
        };
        let range_end = match chance(&mut self.rng, 150) {
            true if self.is_narrow() => self.narrow_range_end(&key),
            true => Bytes::from_static(b"l"),
            false => Bytes::new(),
        };
        pb::Compare {
            result: pick(&mut self.rng, &[0, 0, 0, 1, 2, 3]),
            target,
            key,
            range_end,
            target_union: Some(operand),
        }
    }
}
