//! Computes what a KV request needs from the quotas of its [tenants](crate::quota::tenant).

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::command::{DeleteRangeRequest, Op, PutRequest, TxnRequest};
use crate::mvcc::key_range::KeyRange;
use crate::quota::tenant::{Demand, QUOTAS, Usage};

/// The local state that a demand depends on.
pub trait Lookup {
    /// The prefixes of the tenants that `key` counts towards.
    fn tenants_of(&self, key: &[u8]) -> Vec<Bytes>;

    /// The usage of `key`, if it exists.
    fn usage_of(&self, key: &[u8]) -> Option<Usage>;

    /// Checks that `value` can be set as the quota of `prefix`.
    ///
    /// # Errors
    /// The cause, for the client.
    fn check_quota(&self, prefix: &[u8], value: &[u8]) -> Result<(), String>;
}

/// A request, or one operation of a transaction.
#[derive(Clone, Copy, Debug)]
pub enum Operation<'a> {
    Read(&'a [u8]),
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
}

impl<'a> Operation<'a> {
    fn from_ops(ops: &'a [Op]) -> impl Iterator<Item = Self> {
        ops.iter().filter_map(|op| match op {
            Op::Range(range) => Some(Self::Read(&range.key)),
            Op::Put(put) => Some(Self::Put(put)),
            Op::DeleteRange(delete) => Some(Self::Delete(delete)),
            Op::Txn(txn) => Some(Self::Txn(txn)),
            Op::Empty => None,
        })
    }

    /// Whether this may change a quota. If no quotas exist, even a delete of all keys changes none.
    #[must_use]
    pub fn changes_quotas(self, has_quotas: bool) -> bool {
        match self {
            Self::Read(_) => false,
            Self::Put(put) => put.key.starts_with(QUOTAS),
            Self::Delete(DeleteRangeRequest { key, range_end, .. }) => {
                has_quotas && (key.starts_with(QUOTAS) || KeyRange::parse(key, range_end).contains(QUOTAS))
            }
            Self::Txn(txn) => Self::from_ops(&txn.success)
                .chain(Self::from_ops(&txn.failure))
                .any(|operation| operation.changes_quotas(has_quotas)),
        }
    }

    /// The tenants that this touches, with the most that each can grow. A range is attributed by its start key, so that
    /// a busy tenant does not throttle reads across all tenants.
    ///
    /// # Errors
    /// Why a quota that this would set is invalid.
    pub fn demand(self, lookup: &impl Lookup) -> Result<Demand, String> {
        let without_growth = |key: &[u8]| -> Demand {
            lookup.tenants_of(key).into_iter().map(|prefix| (prefix, Usage::default())).collect()
        };
        match self {
            Self::Read(key) => Ok(without_growth(key)),
            // A throttled tenant must still be able to release a lock. The put of the key has already paid for it.
            Self::Delete(delete) if delete.range_end.is_empty() && lookup.usage_of(&delete.key).is_some() => {
                Ok(Demand::new())
            }
            Self::Delete(delete) => Ok(without_growth(&delete.key)),
            Self::Put(put) => {
                if let Some(prefix) = put.key.strip_prefix(QUOTAS) {
                    lookup.check_quota(prefix, &put.value)?;
                }
                let mut demand = without_growth(&put.key);
                if !demand.is_empty() {
                    let before = lookup.usage_of(&put.key).unwrap_or_default();
                    let growth = (Usage::of(&put.key, &put.value) - before).max(Usage::default());
                    demand.values_mut().for_each(|usage| *usage = growth);
                }
                Ok(demand)
            }
            Self::Txn(txn) => {
                let sum = |ops| {
                    Self::from_ops(ops).try_fold(Demand::new(), |sum, operation| {
                        operation.demand(lookup).map(|additional| merge(sum, additional, |one, other| one + other))
                    })
                };
                let compared = txn.compare.iter().flat_map(|compare| without_growth(&compare.key)).collect();
                Ok(merge(merge(compared, sum(&txn.success)?, Usage::max), sum(&txn.failure)?, Usage::max))
            }
        }
    }
}

fn merge(mut total: Demand, additional: Demand, combine: fn(Usage, Usage) -> Usage) -> Demand {
    for (prefix, growth) in additional {
        total.entry(prefix).and_modify(|usage| *usage = combine(*usage, growth)).or_insert(growth);
    }
    total
}
