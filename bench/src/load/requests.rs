//! Generates requests from templates that are encoded once; only the key changes between requests.
//!
//! An operation's key, and whether it reads or writes in a mixed workload, depend only on the seed and the operation
//! number. Two servers therefore get the same requests for the same shape, regardless of their speed and of how the
//! clients interleave.

use bytes::{Bytes, BytesMut};
use detcd_proto::etcdserverpb::{
    Compare, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, compare,
    request_op,
};
use prost::Message;

use super::framing::frame;
use super::timestamp::{self, TIMESTAMP_BYTES};

/// Length of every key.
pub const KEY_BYTES: usize = 16;
/// Number of distinct keys that fit in a key's ten digits.
pub const KEYS_MAX: u64 = 10_000_000_000;

pub const KEY_PREFIX: &[u8] = b"bench/";
/// The `range_end` that covers all keys.
pub const KEY_PREFIX_END: &[u8] = b"bench0";
const KEY_ZERO: &[u8; KEY_BYTES] = b"bench/0000000000";
const KEY_DIGITS_OFFSET: usize = 6;
/// Placeholder for the key in an encoded template. This byte sequence occurs nowhere else in a template.
const KEY_PLACEHOLDER: &[u8; KEY_BYTES] = &[0xff; KEY_BYTES];

/// A method of the KV service.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Rpc {
    /// `KV.Put`
    Put,
    /// `KV.Range`
    Range,
    /// `KV.Txn`
    Txn,
}

impl Rpc {
    pub const ALL: [Self; 3] = [Self::Put, Self::Range, Self::Txn];

    /// The path of the method's URI.
    pub fn path(self) -> &'static str {
        match self {
            Self::Put => "/etcdserverpb.KV/Put",
            Self::Range => "/etcdserverpb.KV/Range",
            Self::Txn => "/etcdserverpb.KV/Txn",
        }
    }
}

/// A framed request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Request {
    pub rpc: Rpc,
    /// The message with gRPC's prefix.
    pub body: Bytes,
}

/// The kind of operations in a run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Workload {
    /// Single-key puts.
    Put,
    /// Single-key puts whose value starts with a creation timestamp ([`super::timestamp`]).
    TimestampedPut,
    /// Linearizable single-key reads.
    LinearizableRange,
    /// Serializable single-key reads, served from the member's local state.
    SerializableRange,
    /// A transaction that compares a key's mod revision and then puts the key.
    Txn,
    /// Linearizable reads and puts.
    Mixed { reads_percent: u64 },
}

/// The order in which keys are picked from the key space.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum KeyOrder {
    /// In order, wrapping around at the end.
    Sequential,
    /// Pseudo-random, derived from the seed.
    Random,
}

/// The parameters that fully determine a run's requests.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Shape {
    pub workload: Workload,
    pub key_order: KeyOrder,
    /// Size of the key space, 1 to [`KEYS_MAX`].
    pub keys: u64,
    /// Length of the values that are put.
    pub value_bytes: usize,
    /// Seeds the choice of keys and operations.
    pub seed: u64,
}

/// A correctly framed reply that is wrong for the request.
#[derive(Debug, thiserror::Error)]
pub enum WrongReply {
    #[error("failed to decode the reply: {0}")]
    Undecodable(#[from] prost::DecodeError),
    /// The mandatory response header is missing.
    #[error("the reply to a put has no header")]
    NoHeader,
    /// A range did not return exactly one key with a value of the expected length.
    #[error("the range found {found} keys instead of one with a value of {value_bytes} bytes")]
    NotFound {
        /// Number of keys returned.
        found: usize,
        /// Expected value length.
        value_bytes: usize,
    },
    /// A transaction's always-true compare was reported as false.
    #[error("the transaction's comparison failed")]
    NotSucceeded,
}

/// Generates the requests of a run.
#[derive(Clone, Debug)]
pub struct Requests {
    shape: Shape,
    put: Template,
    range: Template,
    txn: Template,
}

impl Requests {
    /// Encodes the templates.
    pub fn new(shape: Shape) -> Self {
        assert!(1 <= shape.keys);
        assert!(shape.keys <= KEYS_MAX);
        assert!(shape.workload != Workload::TimestampedPut || TIMESTAMP_BYTES <= shape.value_bytes);
        let key = || KEY_PLACEHOLDER.as_slice().into();
        let serializable = shape.workload == Workload::SerializableRange;
        let range = RangeRequest { key: key(), serializable, ..RangeRequest::default() };
        let put = PutRequest { key: key(), value: value(shape.value_bytes).into(), ..PutRequest::default() };
        let txn = TxnRequest {
            compare: vec![Compare {
                // Always true, but the server must look up the key to find out.
                result: compare::CompareResult::Less as i32,
                target: compare::CompareTarget::Mod as i32,
                target_union: Some(compare::TargetUnion::ModRevision(1 << 62)),
                key: key(),
                ..Compare::default()
            }],
            success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put.clone())) }],
            failure: vec![RequestOp { request: Some(request_op::Request::RequestRange(range.clone())) }],
        };
        Self {
            shape,
            put: Template::new(Rpc::Put, frame(&put), 1),
            range: Template::new(Rpc::Range, frame(&range), 1),
            txn: Template::new(Rpc::Txn, frame(&txn), 3),
        }
    }

    /// Returns the request for operation number `op`.
    pub fn generate(&self, op: u64) -> Request {
        let random = splitmix(self.shape.seed, op);
        let key_number = match self.shape.key_order {
            KeyOrder::Sequential => op % self.shape.keys,
            KeyOrder::Random => random % self.shape.keys,
        };
        let template = match self.shape.workload {
            Workload::TimestampedPut => return self.timestamped_put(&key(key_number)),
            Workload::Put => &self.put,
            Workload::LinearizableRange | Workload::SerializableRange => &self.range,
            Workload::Txn => &self.txn,
            Workload::Mixed { reads_percent } if splitmix(random, op) % 100 < reads_percent => &self.range,
            Workload::Mixed { .. } => &self.put,
        };
        template.with_key(&key(key_number))
    }

    /// Builds a put whose value starts with the current timestamp. Relies on the value being the last field encoded.
    fn timestamped_put(&self, key: &[u8; KEY_BYTES]) -> Request {
        let Request { rpc, body } = self.put.with_key(key);
        let mut body = BytesMut::from(body);
        let offset = body.len() - self.shape.value_bytes;
        body[offset..offset + TIMESTAMP_BYTES].copy_from_slice(&timestamp::now());
        Request { rpc, body: body.freeze() }
    }

    /// Checks that the reply is valid for the request. Keys being read must have been written with the same value
    /// length.
    pub fn verify(&self, rpc: Rpc, message: Bytes) -> Result<(), WrongReply> {
        match rpc {
            Rpc::Put => match PutResponse::decode(message)?.header {
                Some(_) => Ok(()),
                None => Err(WrongReply::NoHeader),
            },
            Rpc::Range => {
                let kvs = RangeResponse::decode(message)?.kvs;
                let value_bytes = self.shape.value_bytes;
                match kvs.as_slice() {
                    [kv] if kv.value.len() == value_bytes => Ok(()),
                    _ => Err(WrongReply::NotFound { found: kvs.len(), value_bytes }),
                }
            }
            Rpc::Txn => match TxnResponse::decode(message)?.succeeded {
                true => Ok(()),
                false => Err(WrongReply::NotSucceeded),
            },
        }
    }
}

/// An encoded request and the offsets of the key within it.
#[derive(Clone, Debug)]
struct Template {
    rpc: Rpc,
    framed: Bytes,
    key_offsets: Vec<usize>,
}

impl Template {
    fn new(rpc: Rpc, framed: Bytes, keys: usize) -> Self {
        let windows = framed.windows(KEY_BYTES).enumerate();
        let key_offsets: Vec<usize> =
            windows.filter_map(|(offset, window)| (window == KEY_PLACEHOLDER).then_some(offset)).collect();
        assert_eq!(key_offsets.len(), keys);
        Self { rpc, framed, key_offsets }
    }

    fn with_key(&self, key: &[u8; KEY_BYTES]) -> Request {
        let mut body = BytesMut::from(&self.framed[..]);
        for &offset in &self.key_offsets {
            body[offset..offset + KEY_BYTES].copy_from_slice(key);
        }
        Request { rpc: self.rpc, body: body.freeze() }
    }
}

/// Formats the key with the given number.
pub fn key(mut number: u64) -> [u8; KEY_BYTES] {
    assert!(number < KEYS_MAX);
    let mut key = *KEY_ZERO;
    for digit in key[KEY_DIGITS_OFFSET..].iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    key
}

/// A value that looks like text and compresses badly.
fn value(bytes: usize) -> Vec<u8> {
    (0..bytes as u64).map(|index| b'a' + (splitmix(0, index) % 26) as u8).collect()
}

/// Hashes both inputs with the SplitMix64 finalizer.
pub(crate) fn splitmix(seed: u64, number: u64) -> u64 {
    let mut mixed = seed.wrapping_add(number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::framing::unframe;
    use super::*;

    const SHAPE: Shape =
        Shape { workload: Workload::Put, key_order: KeyOrder::Sequential, keys: 50, value_bytes: 256, seed: 7 };

    fn put(request: Request) -> PutRequest {
        assert_eq!(request.rpc, Rpc::Put);
        PutRequest::decode(unframe(request.body).expect("valid frame")).expect("valid message")
    }

    fn keys(shape: Shape, ops: u64) -> Vec<Vec<u8>> {
        let requests = Requests::new(shape);
        (0..ops).map(|op| put(requests.generate(op)).key.to_vec()).collect()
    }

    #[test]
    fn key_is_zero_padded_number() {
        assert_eq!(&key(0), b"bench/0000000000");
        assert_eq!(&key(9_876_543_210), b"bench/9876543210");
    }

    #[test]
    fn generated_puts_differ_only_in_key() {
        let requests = Requests::new(SHAPE);
        let (first, second) = (put(requests.generate(3)), put(requests.generate(4)));
        assert_eq!(first.key.to_vec(), b"bench/0000000003");
        assert_eq!(second.key.to_vec(), b"bench/0000000004");
        assert_eq!(first.value.len(), 256);
        assert_eq!(PutRequest { key: second.key.clone(), ..first }, second);
    }

    #[test]
    fn timestamped_put_has_valid_age_and_same_length() {
        let requests = Requests::new(Shape { workload: Workload::TimestampedPut, ..SHAPE });
        let (plain, timestamped) = (put(Requests::new(SHAPE).generate(3)), put(requests.generate(3)));
        assert_eq!((&timestamped.key, timestamped.value.len()), (&plain.key, plain.value.len()));
        assert_eq!(timestamped.value[TIMESTAMP_BYTES..], plain.value[TIMESTAMP_BYTES..]);
        let age = timestamp::age(&timestamped.value).expect("valid timestamp");
        assert!(age < std::time::Duration::from_secs(60), "{age:?}");
    }

    #[test]
    fn sequential_keys_wrap_at_the_end_of_the_key_space() {
        let keys = keys(SHAPE, 51);
        assert_eq!(keys.iter().collect::<BTreeSet<_>>().len(), 50);
        assert_eq!(keys[0], keys[50]);
    }

    #[test]
    fn random_keys_are_deterministic_and_cover_the_key_space() {
        let random = Shape { key_order: KeyOrder::Random, ..SHAPE };
        let generated = keys(random, 1000);
        assert_eq!(generated, keys(random, 1000));
        assert_ne!(generated, keys(Shape { seed: 8, ..random }, 1000));
        assert_eq!(generated.iter().collect::<BTreeSet<_>>().len(), 50);
    }

    #[test]
    fn txn_uses_same_key_in_compare_and_both_branches() {
        let requests = Requests::new(Shape { workload: Workload::Txn, ..SHAPE });
        let request = requests.generate(12);
        assert_eq!(request.rpc, Rpc::Txn);
        let txn = TxnRequest::decode(unframe(request.body).expect("valid frame")).expect("valid message");
        let expected = b"bench/0000000012".to_vec();
        assert_eq!(txn.compare[0].key.to_vec(), expected);
        let Some(request_op::Request::RequestPut(put)) = &txn.success[0].request else { panic!("not a put") };
        assert_eq!(put.key.to_vec(), expected);
        let Some(request_op::Request::RequestRange(range)) = &txn.failure[0].request else { panic!("not a range") };
        assert_eq!(range.key.to_vec(), expected);
    }

    #[test]
    fn only_serializable_workload_sets_serializable_flag() {
        for (workload, serializable) in [(Workload::LinearizableRange, false), (Workload::SerializableRange, true)] {
            let request = Requests::new(Shape { workload, ..SHAPE }).generate(0);
            assert_eq!(request.rpc, Rpc::Range);
            let range = RangeRequest::decode(unframe(request.body).expect("valid frame")).expect("valid message");
            assert_eq!(range.serializable, serializable);
        }
    }

    #[test]
    fn mixed_workload_matches_its_read_percentage() {
        let requests = Requests::new(Shape { workload: Workload::Mixed { reads_percent: 90 }, ..SHAPE });
        let reads = (0..10_000).filter(|&op| requests.generate(op).rpc == Rpc::Range).count();
        assert!((8_800..=9_200).contains(&reads), "{reads} reads of 10000");
    }

    #[test]
    fn verify_detects_wrong_replies() {
        let requests = Requests::new(SHAPE);
        let empty = Bytes::new;
        assert!(matches!(requests.verify(Rpc::Put, empty()), Err(WrongReply::NoHeader)));
        assert!(matches!(requests.verify(Rpc::Range, empty()), Err(WrongReply::NotFound { found: 0, .. })));
        assert!(matches!(requests.verify(Rpc::Txn, empty()), Err(WrongReply::NotSucceeded)));
        let garbage = Bytes::from_static(&[0xff]);
        assert!(matches!(requests.verify(Rpc::Put, garbage), Err(WrongReply::Undecodable(_))));
        let succeeded = TxnResponse { succeeded: true, ..TxnResponse::default() }.encode_to_vec();
        assert!(requests.verify(Rpc::Txn, succeeded.into()).is_ok());
    }
}
