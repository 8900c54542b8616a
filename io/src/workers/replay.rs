//! Committed entries applied to a store without a member around it, for a restore to a point in time.

use detcd_core::raft::Entry;

use super::apply::{Applier, ApplyBudget, ApplyReport};
use crate::fault::Fault;
use crate::store::Store;
use crate::store::backend::{Backend, Committed};

/// Changes, and bytes of rows, at which a transaction ends.
const BATCH_MAX: (usize, usize) = (10_000, 8 << 20);

/// Applies entries until the store has reached `revision`, or none is left. They must follow its own without a gap.
///
/// # Errors
/// The machine failed, or an entry cannot be carried out.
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
    if store.backend().commit(&store.seal()).await? == Committed::NoRoom {
        return Err(Fault::Store { action: "write", cause: "no space left on its disk".to_owned() });
    }
    store.retire(store.backend().size().await?);
    Ok(())
}
