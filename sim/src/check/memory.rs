//! Memory budget oracle: no consumer exceeds its share, and no client receives a response larger than the share.
//!
//! The first check trusts the member's accounting. The second verifies that accounting from outside.

use detcd_core::memory::{Consumer, Shares};
use detcd_io::memory::MemoryBudget;
use detcd_proto::etcdserverpb::TxnResponse;
use detcd_proto::etcdserverpb::response_op::Response;
use detcd_proto::mvccpb::KeyValue;

use super::{Invariant, Violation};
use crate::record::{History, KvRequest, KvResponse, Operation, Outcome};

/// The first consumer that ever exceeded its share, with its peak usage in bytes.
#[must_use]
pub fn overdraft(budget: &MemoryBudget) -> Option<(Consumer, usize)> {
    // The Raft log has its own oracle, because one entry may exceed its share.
    let consumers = Consumer::ALL.into_iter().filter(|consumer| *consumer != Consumer::RaftLog);
    let peaks = consumers.map(|consumer| (consumer, budget.peak(consumer)));
    peaks.into_iter().find(|(consumer, peak)| budget.limit(*consumer) < *peak)
}

/// Whether an error reports that a response exceeds the memory budget.
#[must_use]
pub fn is_too_large(error: &str) -> bool {
    error.contains("--memory-budget")
}

/// Checks the members' accounting and the sizes of the responses that clients received.
///
/// # Errors
/// The first share that was exceeded, or a request that was rejected without cause.
pub fn check(shares: &Shares, overdraft: Option<(Consumer, usize)>, history: &History) -> Result<(), Violation> {
    let is_refused = |operation: &&Operation| matches!(&operation.outcome, Outcome::Refused(text) | Outcome::Uncertain(text) if is_too_large(text));
    // No response in a simulation comes near the default share.
    let is_ample = shares.get(Consumer::Responses) == Shares::default().get(Consumer::Responses);
    if let Some(operation) = history.operations.iter().find(is_refused).filter(|_| is_ample) {
        let message = format!("operation {} was refused although the memory budget is ample", operation.invoked);
        return Err(Violation::new(Invariant::Progress, message).with_operation(operation.invoked));
    }
    let responses = history.operations.iter().map(|operation| (Consumer::Responses, response_bytes(operation)));
    match overdraft.into_iter().chain(responses).find(|(consumer, bytes)| shares.get(*consumer) < *bytes) {
        Some((consumer, bytes)) => {
            let name = consumer.name();
            let share = shares.get(consumer);
            Err(Violation::new(Invariant::Bounds, format!("{name} held {bytes} bytes, but the share is {share}")))
        }
        None => Ok(()),
    }
}

/// The key and value bytes of a response that was held in memory all at once. Streamed responses count as zero.
fn response_bytes(operation: &Operation) -> usize {
    match &operation.outcome {
        _ if matches!(operation.request, KvRequest::Stream(_)) => 0,
        Outcome::Success(KvResponse::Range(range)) => kv_bytes(&range.kvs),
        Outcome::Success(KvResponse::Put(put)) => kv_bytes(put.prev_kv.as_slice()),
        Outcome::Success(KvResponse::Delete(delete)) => kv_bytes(&delete.prev_kvs),
        Outcome::Success(KvResponse::Txn(txn)) => txn_bytes(txn),
        _ => 0,
    }
}

fn txn_bytes(txn: &TxnResponse) -> usize {
    let op_bytes = |response: &Response| match response {
        Response::ResponseRange(range) => kv_bytes(&range.kvs),
        Response::ResponsePut(put) => kv_bytes(put.prev_kv.as_slice()),
        Response::ResponseDeleteRange(delete) => kv_bytes(&delete.prev_kvs),
        Response::ResponseTxn(inner) => txn_bytes(inner),
    };
    txn.responses.iter().filter_map(|op| op.response.as_ref()).map(op_bytes).sum()
}

fn kv_bytes(kvs: &[KeyValue]) -> usize {
    kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum()
}
