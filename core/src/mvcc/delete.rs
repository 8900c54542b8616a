//! Incremental range deletion.
//!
//! Each live key gets a tombstone with the command's revision and the next sub-revision, in key order. The scan only
//! moves forward, so it never sees its own tombstones. Invariant: a delete that matches no key writes nothing and
//! creates no revision.

use alloc::vec::Vec;

use bytes::Bytes;

use super::key_range::{KeyRange, KeyRangeEnd};
use super::pending_writes::{LiveChunk, PendingWrites};
use super::view::{Scan, View};
use crate::command::DeleteRangeRequest;
use crate::ids::Revision;
use crate::reply::DeleteRangeReply;

/// A range deletion in progress.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct DeleteRun {
    span: KeyRange,
    after: Option<Bytes>,
    wants_prev: bool,
    deleted: i64,
    prev: Vec<Revision>,
}

impl DeleteRun {
    pub(crate) fn new(request: &DeleteRangeRequest) -> Self {
        let span = KeyRange::parse(&request.key, &request.range_end);
        Self { span, after: None, wants_prev: request.prev_kv, deleted: 0, prev: Vec::new() }
    }

    /// Deletes keys until the budget is exhausted. Returns the reply once no key is left.
    pub(crate) fn advance(
        &mut self,
        view: &impl View,
        draft: &mut PendingWrites,
        budget: &mut usize,
    ) -> Option<DeleteRangeReply> {
        if self.span.end == KeyRangeEnd::One {
            *budget = budget.saturating_sub(1);
            let found = draft.find(view, &self.span.key);
            if let Some(facts) = found.now {
                self.count(facts.modified);
                draft.delete(self.span.key.clone(), found.before);
            }
            return Some(self.reply(draft));
        }
        while *budget > 0 {
            let scan = Scan {
                span: &self.span,
                at: draft.base().at,
                after: self.after.as_deref(),
                keys_max: *budget,
                visits_max: *budget,
            };
            let LiveChunk { keys, visited, resume } = draft.keys(view, &scan);
            *budget = budget.saturating_sub(visited.max(1));
            keys.iter().for_each(|found| self.count(found.key.facts.modified));
            draft.delete_all(keys.into_iter().map(|found| (found.key.key, found.before)).collect());
            match resume {
                Some(resume) => self.after = Some(resume),
                None => return Some(self.reply(draft)),
            }
        }
        None
    }

    fn count(&mut self, row: Revision) {
        self.deleted += 1;
        if self.wants_prev {
            self.prev.push(row);
        }
    }

    fn reply(&mut self, draft: &PendingWrites) -> DeleteRangeReply {
        let prev = core::mem::take(&mut self.prev);
        DeleteRangeReply { revision: draft.revision(), deleted: self.deleted, prev }
    }
}
