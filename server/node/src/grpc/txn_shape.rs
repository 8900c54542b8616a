//! Counts a transaction's operations in its encoded form.
//!
//! An empty operation takes two bytes on the wire and hundreds when decoded, so it must be counted before that.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// prost rejects more deeply nested messages.
const DEPTH_MAX: usize = 50;
/// `RequestOp.request_txn`.
const NESTED_TXN: u32 = 4;

/// The size of a transaction, including nested transactions.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct TxnShape {
    /// All comparisons and operations.
    pub(super) total: usize,
    /// What `--max-txn-ops` limits: the longest list of each level, summed along the deepest path.
    pub(super) longest_path: usize,
}

impl TxnShape {
    /// Measures an encoded `TxnRequest`. Like decoding, counting stops where the input is malformed.
    pub(super) fn of(txn: &[u8]) -> Self {
        Self::at_depth(txn, 0)
    }

    fn at_depth(txn: &[u8], depth: usize) -> Self {
        let mut lengths = [0; 3];
        let mut inner = Self::default();
        // Fields 1 to 3 are `compare`, `success` and `failure`.
        for (number, item) in messages(txn).filter(|(number, _)| *number <= 3) {
            lengths[number as usize - 1] += 1;
            if number == 1 || depth == DEPTH_MAX {
                continue;
            }
            for (_, nested) in messages(item).filter(|(number, _)| *number == NESTED_TXN) {
                let nested = Self::at_depth(nested, depth + 1);
                inner.total += nested.total;
                inner.longest_path = inner.longest_path.max(nested.longest_path);
            }
        }
        let longest = lengths.into_iter().max().unwrap_or(0);
        Self { total: lengths.iter().sum::<usize>() + inner.total, longest_path: longest + inner.longest_path }
    }
}

/// The length-delimited fields of a message, with their field numbers (starting at 1).
fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !bytes.is_empty() {
            let (number, kind) = decode_key(&mut bytes).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                // A truncated field counts with the bytes present, since the decoder builds those before it fails.
                return Some((number, bytes.split_off(..length.min(bytes.len()))?));
            }
            skip_field(kind, number, &mut bytes, DecodeContext::default()).ok()?;
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use detcd_core::mvcc::validate;
    use detcd_core::reply::Rejected;
    use detcd_io::codec::request;
    use detcd_proto::etcdserverpb::request_op::Request;
    use detcd_proto::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;

    fn txn_of(op: impl Strategy<Value = Request> + Clone) -> impl Strategy<Value = TxnRequest> {
        let ops = vec(op.prop_map(|request| RequestOp { request: Some(request) }), 0..4);
        let compares = vec(Just(Compare { key: "k".into(), ..Compare::default() }), 0..4);
        (compares, ops.clone(), ops).prop_map(|(compare, success, failure)| TxnRequest { compare, success, failure })
    }

    fn total(txn: &TxnRequest) -> usize {
        let of_op = |op: &RequestOp| 1 + if let Some(Request::RequestTxn(txn)) = &op.request { total(txn) } else { 0 };
        txn.compare.len() + txn.success.iter().chain(&txn.failure).map(of_op).sum::<usize>()
    }

    proptest! {
        #[test]
        fn shape_matches_the_decoded_transaction(txn in txn_of(
            Just(Request::RequestRange(RangeRequest { key: "k".into(), limit: 1, ..RangeRequest::default() }))
                .prop_recursive(3, 20, 3, |op| txn_of(op).prop_map(Request::RequestTxn)).boxed()
        ), ops_max in 0..9_usize) {
            let shape = TxnShape::of(&txn.encode_to_vec());
            prop_assert_eq!(shape.total, total(&txn));
            let is_refused = validate::txn(&request::txn(txn), ops_max) == Err(Rejected::TooManyOps);
            prop_assert_eq!(ops_max < shape.longest_path, is_refused);
        }
    }
}
