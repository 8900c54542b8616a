//! Applies committed entries to a store offline, for point-in-time restore.

use detcd_core::raft::Entry;

use super::apply::{Applier, ApplyBudget, ApplyReport};
use crate::fault::Fault;
use crate::store::Store;
use crate::store::backend::{Backend, CommitOutcome};

/// The number of operations and of row bytes at which a transaction is committed.
const BATCH_MAX: (usize, usize) = (10_000, 8 << 20);

/// Applies `entries` until the store reaches `revision` or none is left. They must follow the store's applied index
/// without a gap.
///
/// # Errors
/// A fatal local error occurred, or an entry cannot be applied.
pub async fn replay<B: Backend>(store: &Store<B>, entries: Vec<Entry>, revision: i64) -> Result<(), Fault> {
    let mut applier = Applier::new(store.clone());
    applier.push(entries);
    while !applier.is_idle() && store.current() < revision {
        applier.work(ApplyBudget { commands: 1, ..ApplyBudget::default() }, &mut ApplyReport::default())?;
        let (changes, bytes) = store.pending();
        if BATCH_MAX.0 <= changes || BATCH_MAX.1 <= bytes {
            commit(store).await?;
        }
    }
    commit(store).await
}

async fn commit<B: Backend>(store: &Store<B>) -> Result<(), Fault> {
    if store.backend().commit(&store.seal()).await? == CommitOutcome::NoSpace {
        return Err(Fault::Store { action: "write", cause: "no space left on device".to_owned() });
    }
    store.retire(store.backend().size().await?);
    Ok(())
}
