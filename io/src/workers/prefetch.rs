//! The worker that loads the rows which apply is about to read, so that the driver does not wait for a page fault.
//!
//! It executes commands against the current store and discards their outcomes. That reads the same rows as apply will,
//! unless an earlier command of the batch changes which branch a transaction takes. Its calls block.

use detcd_core::apply::{ApplyRun, Step};
use detcd_core::command::Command;
use detcd_core::ids::Index;
use detcd_core::raft::{Entry, EntryKind};
use tokio::sync::mpsc;

use crate::clock::Instant;
use crate::codec::entry::decode;
use crate::limits;
use crate::store::Store;
use crate::store::backend::Backend;

pub struct Prefetcher<B> {
    store: Store<B>,
    requests: mpsc::Receiver<Vec<Entry>>,
    results: mpsc::Sender<Index>,
}

/// The applier's side of the worker.
pub(super) struct Prefetch {
    requests: mpsc::Sender<Vec<Entry>>,
    results: mpsc::Receiver<Index>,
    /// The last entry whose rows were loaded.
    pub(super) loaded: Index,
    pub(super) pending_since: Option<Instant>,
}

impl Prefetch {
    pub(super) fn start(&mut self, entries: Vec<Entry>) {
        self.pending_since = Some(Instant::now());
        // Only one request is pending at a time, and `finished` detects a closed queue.
        let _ = self.requests.try_send(entries);
    }

    /// Cancel safe. If the worker has exited, apply reads all rows itself.
    pub(super) async fn finished(&mut self) {
        self.loaded = self.results.recv().await.unwrap_or(Index(u64::MAX));
        self.pending_since = None;
    }
}

impl<B: Backend> Prefetcher<B> {
    pub(super) fn new(store: Store<B>) -> (Self, Prefetch) {
        let ((sender, requests), (results, receiver)) = (mpsc::channel(1), mpsc::channel(1));
        let prefetch = Prefetch { requests: sender, results: receiver, loaded: Index::ZERO, pending_since: None };
        (Self { store, requests, results }, prefetch)
    }

    /// Serves requests until the driver stops.
    pub async fn run(mut self) {
        while let Some(entries) = self.requests.recv().await {
            let Some((first, rest)) = entries.split_first() else { continue };
            self.load(first, usize::MAX);
            // These share the cost of waking this thread. A large command may read no row, so it is not run in advance.
            let last = rest.iter().take_while(|entry| self.load(entry, 1)).last().unwrap_or(first);
            let _ = self.results.send(last.index).await;
        }
    }

    /// Returns whether the command finished within `steps`. Apply meets any error again, and reports it.
    fn load(&self, entry: &Entry, steps: usize) -> bool {
        use Command::{DeleteRange, LeaseRevoke, Put, Range, Txn};
        let (EntryKind::Normal, Ok(request)) = (entry.kind, decode(entry.payload.clone())) else { return true };
        if !matches!(request.command, Range(_) | Put(_) | DeleteRange(_) | Txn(_) | LeaseRevoke(_)) {
            return true;
        }
        let (mut run, view) = (ApplyRun::begin(request), self.store.view());
        (0..steps).any(|_| {
            let step = run.advance(&view, limits::APPLY_KEYS_PER_STEP);
            if let Ok(Step::Done(outcome)) = &step {
                let _ = view.tenant_changes(outcome);
            }
            !matches!(step, Ok(Step::More))
        })
    }
}
