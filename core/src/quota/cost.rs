//! Estimates the cost of a request against the backend quota, as etcd does.
//!
//! The I/O layer enforces the quota, because it depends on the size of a local file. The resulting alarm is replicated,
//! and apply then rejects every request with a nonzero cost. Invariant: a request that cannot grow the store costs
//! nothing.

use crate::command::{Op, PutRequest, TxnRequest};

/// The cost of a lease, in bytes.
pub const LEASE_COST: u64 = 64;
/// The cost of a row, excluding its key and value, in bytes.
const ROW_COST: u64 = 256;

/// The cost of a put, in bytes.
#[must_use]
pub fn put_cost(request: &PutRequest) -> u64 {
    ROW_COST + request.key.len() as u64 + request.value.len() as u64
}

/// The cost of a transaction, in bytes: that of its more expensive branch, including nested transactions.
#[must_use]
pub fn txn_cost(request: &TxnRequest) -> u64 {
    let branch = |ops: &[Op]| -> u64 {
        let cost = |op: &Op| match op {
            Op::Put(put) => put_cost(put),
            Op::Txn(txn) => txn_cost(txn),
            Op::Range(_) | Op::DeleteRange(_) | Op::Empty => 0,
        };
        ops.iter().map(cost).sum()
    };
    branch(&request.success).max(branch(&request.failure))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn put_costs_its_key_its_value_and_256_bytes() {
        assert_eq!(put_cost(&PutRequest { key: "key".into(), value: "value".into(), ..PutRequest::default() }), 264);
    }
}
