//! Incremental range deletion.
//!
//! Each live key gets a tombstone with the command's revision and the next sub-revision, in key order. The scan only
//! moves forward, so it never sees its own tombstones. Invariant: a delete that matches no key writes nothing and
//! creates no revision.

use alloc::vec::Vec;

use bytes::Bytes;

use super::key_range::{KeyRange, KeyRangeEnd};
use super::pending_writes::{LiveChunk, PendingWrites};
use super::view::{RunChunk, Scan, View};
use crate::command::DeleteRangeRequest;
use crate::ids::Revision;
use crate::reply::DeleteRangeReply;

/// A range deletion in progress.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct DeleteRun {
    range: KeyRange,
    after: Option<Bytes>,
    prev_kv: bool,
    deleted: i64,
    prev: Vec<Revision>,
}

impl DeleteRun {
    pub(crate) fn new(request: &DeleteRangeRequest) -> Self {
        let range = KeyRange::parse(&request.key, &request.range_end);
        Self { range, after: None, prev_kv: request.prev_kv, deleted: 0, prev: Vec::new() }
    }

    /// Deletes keys until the budget is exhausted. Returns the reply once no key is left.
    pub(crate) fn advance(
        &mut self,
        view: &impl View,
        pending: &mut PendingWrites,
        budget: &mut usize,
    ) -> Option<DeleteRangeReply> {
        if self.range.end == KeyRangeEnd::One {
            *budget = budget.saturating_sub(1);
            let state = pending.find(view, &self.range.key);
            if let Some(metadata) = state.current {
                self.record_deleted(metadata.modified);
                pending.delete(self.range.key.clone(), state.before);
            }
            return Some(self.reply(pending));
        }
        while *budget > 0 {
            let scan = Scan {
                range: &self.range,
                at: pending.base().at,
                after: self.after.as_deref(),
                keys_max: *budget,
                visits_max: *budget,
            };
            let (visited, resume) = if let Some(first) = pending.next_direct_run().filter(|_| !self.prev_kv) {
                let RunChunk { run, visited, resume } = view.tombstones(&scan, first);
                if let Some(run) = run {
                    self.deleted += run.count() as i64;
                    pending.push_run(run);
                }
                (visited, resume)
            } else {
                let LiveChunk { keys, visited, resume } = pending.keys(view, &scan);
                keys.iter().for_each(|live| self.record_deleted(live.key.metadata.modified));
                pending.delete_all(keys.into_iter().map(|live| (live.key.key, live.before)).collect());
                (visited, resume)
            };
            *budget = budget.saturating_sub(visited.max(1));
            match resume {
                Some(resume) => self.after = Some(resume),
                None => return Some(self.reply(pending)),
            }
        }
        None
    }

    fn record_deleted(&mut self, row: Revision) {
        self.deleted += 1;
        if self.prev_kv {
            self.prev.push(row);
        }
    }

    fn reply(&mut self, pending: &PendingWrites) -> DeleteRangeReply {
        let prev = core::mem::take(&mut self.prev);
        DeleteRangeReply { revision: pending.revision(), deleted: self.deleted, prev }
    }
}
