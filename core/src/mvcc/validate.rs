//! Validates requests before they are proposed: rejects empty, contradictory and oversized ones.
//!
//! The checks run in etcd's order, because the order decides which error a client sees. Apply does not repeat them:
//! every entry in the Raft log has passed. Invariant: the cost is near-linear in the size of the request, even for a
//! hostile one. Recursion follows transaction nesting, which the decoder and the operation limit bound.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::Bound;

use bytes::Bytes;

use crate::command::{DeleteRangeRequest, Op, PutRequest, RangeRequest, SortOrder, SortTarget, TxnRequest};
use crate::ids::LeaseId;
use crate::reply::Rejected;

/// Validates a range request.
pub fn range(request: &RangeRequest) -> Result<(), Rejected> {
    if request.key.is_empty() {
        return Err(Rejected::EmptyKey);
    }
    sort(request)
}

/// Rejects an unknown sort order or target.
pub(super) const fn sort(request: &RangeRequest) -> Result<(), Rejected> {
    match (request.sort_order, request.sort_target) {
        (SortOrder::Unknown(_), _) | (_, SortTarget::Unknown(_)) => Err(Rejected::InvalidSortOption),
        _ => Ok(()),
    }
}

/// Validates a streaming range request, which supports neither a custom sort order nor filters.
pub fn range_stream(request: &RangeRequest) -> Result<(), Rejected> {
    range(request)?;
    // As in etcd, a sort target is accepted as long as the request names no order.
    if !in_key_order(request) && request.sort_order != SortOrder::None {
        return Err(Rejected::StreamSort);
    }
    let filters =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    if filters == [0; 4] { Ok(()) } else { Err(Rejected::StreamFilter) }
}

/// Whether the request asks for ascending order by key, which is the order of the index.
pub(super) fn in_key_order(request: &RangeRequest) -> bool {
    request.sort_target == SortTarget::Key && matches!(request.sort_order, SortOrder::None | SortOrder::Ascend)
}

/// Validates a put request.
pub fn put(request: &PutRequest) -> Result<(), Rejected> {
    if request.key.is_empty() {
        return Err(Rejected::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Rejected::ValueProvided);
    }
    if request.ignore_lease && request.lease != LeaseId(0) {
        return Err(Rejected::LeaseProvided);
    }
    Ok(())
}

/// Validates a range delete request.
pub const fn delete_range(request: &DeleteRangeRequest) -> Result<(), Rejected> {
    if request.key.is_empty() { Err(Rejected::EmptyKey) } else { Ok(()) }
}

/// Validates a transaction, allowing at most `ops_max` operations along any nesting path.
pub fn txn(request: &TxnRequest, ops_max: usize) -> Result<(), Rejected> {
    txn_requests(request, ops_max)?;
    txn_keys(&request.success)?;
    txn_keys(&request.failure)?;
    Ok(())
}

/// Rejects a transaction that could delete an open-ended range, and then put one of its keys with `ignore_value` or
/// `ignore_lease`. Apply rejects it too, but its entry would crash every etcd member, and again at each restart.
pub fn txn_keeps_no_deleted_key(request: &TxnRequest) -> Result<(), Rejected> {
    first_deleted_key(request, None).map(drop)
}

/// The lowest key from which open-ended deletes may have deleted everything once the transaction has run. `before` is
/// that key when it starts.
fn first_deleted_key<'a>(request: &'a TxnRequest, before: Option<&'a Bytes>) -> Result<Option<&'a Bytes>, Rejected> {
    let lowest = |left: Option<&'a Bytes>, right: Option<&'a Bytes>| left.into_iter().chain(right).min();
    let mut after = before;
    for branch in [&request.success, &request.failure] {
        let mut first = before;
        for op in branch {
            match op {
                Op::DeleteRange(delete) if delete.range_end[..] == [0] => first = lowest(first, Some(&delete.key)),
                Op::Put(put) if put.ignore_value || put.ignore_lease => {
                    if first.is_some_and(|first| *first <= put.key) {
                        return Err(Rejected::KeyNotFound);
                    }
                }
                Op::Txn(inner) => first = first_deleted_key(inner, first)?,
                Op::DeleteRange(_) | Op::Put(_) | Op::Range(_) | Op::Empty => {}
            }
        }
        after = lowest(after, first);
    }
    Ok(after)
}

fn txn_requests(request: &TxnRequest, ops_max: usize) -> Result<(), Rejected> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(ops_left) = ops_max.checked_sub(longest) else {
        return Err(Rejected::TooManyOps);
    };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Rejected::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match op {
            Op::Range(request) => range(request)?,
            Op::Put(request) => put(request)?,
            Op::DeleteRange(request) => delete_range(request)?,
            Op::Txn(request) => txn_requests(request, ops_left)?,
            Op::Empty => return Err(Rejected::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that a list of operations would write, including nested ones.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Intervals,
}

/// Rejects a list of operations that could write a key twice. Returns its write set.
///
/// A put conflicts with another put of the same key, unless the two are in different branches of one nested
/// transaction. It also conflicts with a delete at its own level or in an earlier nested transaction. Deletes never
/// conflict with each other, or with puts of earlier nested transactions. An open-ended (from-key) delete is treated as
/// an inverted interval, so it conflicts with nothing.
fn txn_keys(ops: &[Op]) -> Result<WriteSet<'_>, Rejected> {
    let mut write_set = WriteSet::default();
    for op in ops {
        if let Op::DeleteRange(delete) = op {
            write_set.deletes.insert_request(delete);
        }
    }
    for op in ops {
        let Op::Txn(inner) = op else { continue };
        let (success, failure) = (txn_keys(&inner.success)?, txn_keys(&inner.failure)?);
        for key in &success.puts {
            if write_set.deletes.contains(key) || !write_set.puts.insert(key) {
                return Err(Rejected::DuplicateKey);
            }
        }
        for key in &failure.puts {
            let is_new = write_set.puts.insert(key);
            if write_set.deletes.contains(key) || !(is_new || success.puts.contains(key)) {
                return Err(Rejected::DuplicateKey);
            }
        }
        write_set.deletes.union(success.deletes);
        write_set.deletes.union(failure.deletes);
    }
    for op in ops {
        if let Op::Put(put) = op
            && (write_set.deletes.contains(&put.key) || !write_set.puts.insert(&put.key))
        {
            return Err(Rejected::DuplicateKey);
        }
    }
    Ok(write_set)
}

/// The keys covered by deletes, as disjoint half-open intervals that map start to end.
#[derive(Default)]
struct Intervals(BTreeMap<Bytes, Bytes>);

impl Intervals {
    fn insert_request(&mut self, delete: &DeleteRangeRequest) {
        let end = if delete.range_end.is_empty() {
            let mut end = Vec::with_capacity(delete.key.len() + 1);
            end.extend_from_slice(&delete.key);
            end.push(0);
            Bytes::from(end)
        } else {
            delete.range_end.clone()
        };
        self.insert(delete.key.clone(), end);
    }

    /// Adds an interval and merges it with those that it overlaps or touches. Ignores an empty or inverted interval.
    fn insert(&mut self, first: Bytes, end: Bytes) {
        if first >= end {
            return;
        }
        let (mut first, mut end) = (first, end);
        let last_starting_by = |map: &BTreeMap<Bytes, Bytes>, end: &Bytes| {
            let upto = (Bound::Unbounded, Bound::Included(end.as_ref()));
            map.range::<[u8], _>(upto).next_back().map(|(first, end)| (first.clone(), end.clone()))
        };
        while let Some((other_first, other_end)) =
            last_starting_by(&self.0, &end).filter(|(_, other_end)| first <= *other_end)
        {
            self.0.remove(&other_first);
            first = first.min(other_first);
            end = end.max(other_end);
        }
        self.0.insert(first, end);
    }

    fn contains(&self, key: &[u8]) -> bool {
        let upto = (Bound::Unbounded, Bound::Included(key));
        self.0.range::<[u8], _>(upto).next_back().is_some_and(|(_, end)| key < end.as_ref())
    }

    fn union(&mut self, other: Self) {
        for (first, end) in other.0 {
            self.insert(first, end);
        }
    }
}
