//! Collects the committed log and checks that no request appears in it twice. A payload contains its request ID, so
//! equal payloads are the same request.

use std::collections::BTreeMap;

use bytes::Bytes;
use detcd_core::ids::Index;
use detcd_core::raft::{Entry, EntryKind};

/// All committed entries, starting at index 1.
#[derive(Default)]
pub(super) struct CommittedLog {
    pub(super) entries: Vec<Entry>,
    requests: BTreeMap<Bytes, Index>,
}

impl CommittedLog {
    pub(super) fn push(&mut self, entry: &Entry) -> Result<(), String> {
        let is_request = entry.kind == EntryKind::Normal && !entry.payload.is_empty();
        if is_request && let Some(first) = self.requests.insert(entry.payload.clone(), entry.index) {
            return Err(format!("commits the request of {first} again at {}", entry.index));
        }
        self.entries.push(entry.clone());
        Ok(())
    }
}
