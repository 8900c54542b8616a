//! Incremental evaluation of transactions.
//!
//! A transaction takes three passes over the operations on the chosen path, each in the same order:
//! 1. Evaluate all compares, including those of nested transactions on the path, against the store before the command.
//!    This fixes the path before anything runs.
//! 2. Check every operation, also against the store before the command. One failure rejects the whole transaction.
//! 3. Run the operations, each seeing the writes of the earlier ones. Ranges are not read, only recorded with their
//!    read point.
//!
//! Invariant: no pending write becomes visible before the last step.

use alloc::vec::Vec;

use bytes::Bytes;

use super::delete::DeleteRun;
use super::key_range::{KeyRange, KeyRangeEnd};
use super::pending_writes::PendingWrites;
use super::put;
use super::view::{KeyAt, Scan, View};
use crate::command::{Compare, CompareOperand, CompareResult, CompareTarget, Op, RangeRequest, TxnRequest};
use crate::reply::{OpReply, RangeAt, Rejected, TxnReply};

/// A transaction in progress.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct TxnRun {
    request: TxnRequest,
    stage: Stage,
    cursor: Cursor,
    /// The branch that each transaction on the path takes, in traversal order.
    branches: Vec<bool>,
    /// The partial replies of the transactions that enclose the cursor.
    replies: Vec<TxnReply>,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
enum Stage {
    /// Evaluating the compares of the current transaction: the index of the compare and the progress through its range.
    Comparing {
        index: usize,
        progress: CompareProgress,
    },
    /// Searching for the next nested transaction.
    Seeking,
    Checking,
    Running,
    /// Running a range delete.
    Deleting(DeleteRun),
}

/// The progress of one compare through its range.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
struct CompareProgress {
    after: Option<Bytes>,
    /// The number of live keys seen.
    keys: usize,
}

/// A position in the operation tree: the branch and next operation of each enclosing transaction, outermost first.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
struct Cursor {
    frames: Vec<Frame>,
    /// The number of transactions entered so far.
    entered: usize,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Frame {
    succeeded: bool,
    next: usize,
}

/// The next item of a traversal.
enum Visit<'a> {
    Op(&'a Op),
    /// A nested transaction. The caller must [`Cursor::enter`] it.
    Nested,
    /// The end of a nested transaction.
    NestedEnd,
    End,
}

impl Cursor {
    /// Enters the transaction that was just reached, or the outermost one.
    fn enter(&mut self, succeeded: bool) {
        self.frames.push(Frame { succeeded, next: 0 });
        self.entered += 1;
    }

    /// The innermost transaction that was entered.
    fn innermost<'a>(&self, root: &'a TxnRequest) -> &'a TxnRequest {
        let outer = self.frames.len().saturating_sub(1);
        self.frames[..outer].iter().fold(root, Self::nested)
    }

    /// The transaction that was reached but not yet entered.
    fn reached<'a>(&self, root: &'a TxnRequest) -> &'a TxnRequest {
        self.frames.iter().fold(root, Self::nested)
    }

    fn nested<'a>(txn: &'a TxnRequest, frame: &Frame) -> &'a TxnRequest {
        match &txn.branch(frame.succeeded)[frame.next - 1] {
            Op::Txn(inner) => inner,
            other => unreachable!("expected a nested transaction, found {other:?}"),
        }
    }

    fn next<'a>(&mut self, root: &'a TxnRequest) -> Visit<'a> {
        let txn = self.innermost(root);
        let frame = self.frames.last_mut().expect("the outermost transaction was entered");
        match txn.branch(frame.succeeded).get(frame.next) {
            Some(op) => {
                frame.next += 1;
                if matches!(op, Op::Txn(_)) { Visit::Nested } else { Visit::Op(op) }
            }
            None => {
                self.frames.pop();
                if self.frames.is_empty() { Visit::End } else { Visit::NestedEnd }
            }
        }
    }
}

impl TxnRun {
    pub(crate) const fn new(request: TxnRequest) -> Self {
        let cursor = Cursor { frames: Vec::new(), entered: 0 };
        let stage = Stage::Comparing { index: 0, progress: CompareProgress { after: None, keys: 0 } };
        Self { request, stage, cursor, branches: Vec::new(), replies: Vec::new() }
    }

    /// Works until the budget is exhausted. Returns the reply once the transaction is complete.
    pub(crate) fn advance<V: View>(
        &mut self,
        view: &V,
        pending: &mut PendingWrites,
        budget: &mut usize,
    ) -> Result<Option<Result<TxnReply, Rejected>>, V::Fault> {
        while *budget > 0 {
            match &mut self.stage {
                Stage::Comparing { .. } => self.compare(view, pending, budget)?,
                Stage::Seeking => self.seek(budget),
                Stage::Checking => {
                    if let Err(rejected) = self.check(view, pending, budget) {
                        return Ok(Some(Err(rejected)));
                    }
                }
                Stage::Running => match self.run(view, pending, budget)? {
                    Ok(None) => {}
                    Ok(Some(reply)) => return Ok(Some(Ok(reply))),
                    Err(rejected) => return Ok(Some(Err(rejected))),
                },
                Stage::Deleting(delete) => {
                    if let Some(reply) = delete.advance(view, pending, budget) {
                        self.push_response(OpReply::DeleteRange(reply));
                        self.stage = Stage::Running;
                    }
                }
            }
        }
        Ok(None)
    }

    /// Evaluates the compares of the transaction just reached, within the budget.
    fn compare<V: View>(&mut self, view: &V, pending: &PendingWrites, budget: &mut usize) -> Result<(), V::Fault> {
        let Self { request, stage: Stage::Comparing { index, progress }, cursor, .. } = self else { return Ok(()) };
        let txn = cursor.reached(request);
        let mut succeeded = true;
        while let Some(compare) = txn.compare.get(*index).filter(|_| succeeded) {
            if *budget == 0 {
                return Ok(());
            }
            match compare.step(view, pending, progress, budget)? {
                Some(result) => {
                    succeeded = result;
                    *index += 1;
                    *progress = CompareProgress::default();
                }
                None => return Ok(()),
            }
        }
        self.branches.push(succeeded);
        self.cursor.enter(succeeded);
        self.stage = Stage::Seeking;
        Ok(())
    }

    /// Searches for the next nested transaction on the path. At the end of the path, starts the check pass.
    fn seek(&mut self, budget: &mut usize) {
        while *budget > 0 {
            *budget -= 1;
            match self.cursor.next(&self.request) {
                Visit::Op(_) | Visit::NestedEnd => {}
                Visit::Nested => {
                    self.stage = Stage::Comparing { index: 0, progress: CompareProgress::default() };
                    return;
                }
                Visit::End => {
                    self.stage = Stage::Checking;
                    self.rewind();
                    return;
                }
            }
        }
    }

    /// Checks the operations on the path. At the end of the path, starts the run pass.
    fn check(&mut self, view: &impl View, pending: &PendingWrites, budget: &mut usize) -> Result<(), Rejected> {
        while *budget > 0 {
            *budget -= 1;
            match self.cursor.next(&self.request) {
                Visit::Op(Op::Range(range)) => check_range(pending, range)?,
                Visit::Op(Op::Put(put)) => put::check(view, pending, put)?,
                Visit::Op(_) | Visit::NestedEnd => {}
                Visit::Nested => self.cursor.enter(self.branches[self.cursor.entered]),
                Visit::End => {
                    self.stage = Stage::Running;
                    self.rewind();
                    self.begin_reply();
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Runs operations up to the next range delete. Returns the reply at the end of the path.
    fn run<V: View>(
        &mut self,
        view: &V,
        pending: &mut PendingWrites,
        budget: &mut usize,
    ) -> Result<Result<Option<TxnReply>, Rejected>, V::Fault> {
        while *budget > 0 {
            *budget -= 1;
            match self.cursor.next(&self.request) {
                Visit::Op(Op::Range(range)) => {
                    let read = RangeAt { request: range.clone(), point: pending.now() };
                    self.push_response(OpReply::Range(read.into()));
                }
                Visit::Op(Op::Put(put)) => match put::run(view, pending, put)? {
                    Ok(reply) => self.push_response(OpReply::Put(reply)),
                    Err(rejected) => return Ok(Err(rejected)),
                },
                Visit::Op(Op::DeleteRange(delete)) => {
                    self.stage = Stage::Deleting(DeleteRun::new(delete));
                    return Ok(Ok(None));
                }
                Visit::Op(Op::Empty) => self.push_response(OpReply::Empty),
                Visit::Op(Op::Txn(_)) | Visit::Nested => {
                    self.cursor.enter(self.branches[self.cursor.entered]);
                    self.begin_reply();
                }
                Visit::NestedEnd => {
                    let reply = self.replies.pop().expect("one reply for each transaction entered");
                    self.push_response(OpReply::Txn(reply));
                }
                Visit::End => {
                    let mut reply = self.replies.pop().expect("the outermost transaction's reply");
                    assert!(self.replies.is_empty(), "inner transactions have ended");
                    reply.revision = pending.revision();
                    return Ok(Ok(Some(reply)));
                }
            }
        }
        Ok(Ok(None))
    }

    /// Restarts the traversal along the chosen path.
    fn rewind(&mut self) {
        self.cursor.frames.clear();
        self.cursor.entered = 0;
        self.cursor.enter(self.branches[0]);
    }

    fn begin_reply(&mut self) {
        let frame = self.cursor.frames.last().expect("just entered");
        let ops = self.cursor.innermost(&self.request).branch(frame.succeeded);
        let responses = Vec::with_capacity(ops.len());
        self.replies.push(TxnReply { revision: 0, succeeded: frame.succeeded, responses });
    }

    fn push_response(&mut self, reply: OpReply) {
        self.replies.last_mut().expect("the outermost reply exists").responses.push(reply);
    }
}

/// Checks the revision of a range inside a transaction. Unlike in a standalone range, only zero means the current
/// revision.
const fn check_range(pending: &PendingWrites, request: &RangeRequest) -> Result<(), Rejected> {
    let base = pending.base();
    if request.revision == 0 {
        return Ok(());
    }
    if request.revision > base.revision {
        return Err(Rejected::FutureRevision);
    }
    if request.revision < base.compacted { Err(Rejected::Compacted) } else { Ok(()) }
}

impl Compare {
    /// Compares one key, or one chunk of a range. Returns `None` if more of the range remains.
    fn step<V: View>(
        &self,
        view: &V,
        pending: &PendingWrites,
        progress: &mut CompareProgress,
        budget: &mut usize,
    ) -> Result<Option<bool>, V::Fault> {
        let range = KeyRange::parse(&self.key, &self.range_end);
        let at = pending.base().at;
        if range.end == KeyRangeEnd::One {
            *budget = budget.saturating_sub(1);
            return match view.key_at(&self.key, at) {
                Some(metadata) => self.holds_for(view, &KeyAt { key: self.key.clone(), metadata }).map(Some),
                None => Ok(Some(self.holds_for_missing_key())),
            };
        }
        let scan = Scan { range: &range, at, after: progress.after.as_deref(), keys_max: *budget, visits_max: *budget };
        let chunk = view.keys(&scan);
        *budget = budget.saturating_sub(chunk.visited.max(1));
        for key in &chunk.keys {
            if !self.holds_for(view, key)? {
                return Ok(Some(false));
            }
        }
        progress.keys += chunk.keys.len();
        progress.after = chunk.resume;
        // An empty range compares like a missing key.
        let is_done = progress.after.is_none();
        Ok(if is_done { Some(0 < progress.keys || self.holds_for_missing_key()) } else { None })
    }

    fn holds_for_missing_key(&self) -> bool {
        self.target != CompareTarget::Value && self.relation_holds(0.cmp(&self.operand_number()))
    }

    fn holds_for<V: View>(&self, view: &V, key: &KeyAt) -> Result<bool, V::Fault> {
        let metadata = &key.metadata;
        let number = match self.target {
            CompareTarget::Version => metadata.version,
            CompareTarget::Create => metadata.created,
            CompareTarget::Mod => metadata.modified.main,
            CompareTarget::Lease => view.row_of(&key.key, metadata.modified)?.lease.0,
            CompareTarget::Value => {
                let row = view.row_of(&key.key, metadata.modified)?;
                let operand: &[u8] = if let CompareOperand::Value(value) = &self.operand { value } else { &[] };
                return Ok(self.relation_holds(row.value.as_ref().cmp(operand)));
            }
            // Nothing is compared, so the two sides are equal.
            CompareTarget::Unknown(_) => self.operand_number(),
        };
        Ok(self.relation_holds(number.cmp(&self.operand_number())))
    }

    /// The numeric operand if its type matches the target, otherwise zero.
    const fn operand_number(&self) -> i64 {
        match (self.target, &self.operand) {
            (CompareTarget::Version, CompareOperand::Version(number))
            | (CompareTarget::Create, CompareOperand::Create(number))
            | (CompareTarget::Mod, CompareOperand::Mod(number))
            | (CompareTarget::Lease, CompareOperand::Lease(number)) => *number,
            _ => 0,
        }
    }

    /// Whether `ordering` (stored value against operand) satisfies the requested relation. An unknown relation always
    /// holds.
    fn relation_holds(&self, ordering: core::cmp::Ordering) -> bool {
        match self.result {
            CompareResult::Equal => ordering.is_eq(),
            CompareResult::NotEqual => ordering.is_ne(),
            CompareResult::Greater => ordering.is_gt(),
            CompareResult::Less => ordering.is_lt(),
            CompareResult::Unknown(_) => true,
        }
    }
}
