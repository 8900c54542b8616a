//! Replaces the live store with a snapshot from the leader while the member keeps serving.
//!
//! The snapshot is a later state of the same history. To readers it looks as if many entries were applied at once,
//! possibly including a compaction. Earlier readers get the same grace period as for a sweep, and watchers resume from
//! the history.
//!
//! Invariant: the key index and the backend are swapped under the store's lock, and never during a sweep.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Notify;

use super::Store;
use super::backend::Backend;
use super::compaction::{Pin, READERS_PATIENCE, READERS_PAUSE};
use crate::clock::Instant;
use crate::mutants::mutated;

/// The state of snapshot installation.
pub(super) struct Installation<B> {
    /// The store that is waiting to be installed.
    staged: Mutex<Option<Store<B>>>,
    is_under_way: AtomicBool,
    /// Notified when an install starts and when it ends.
    changed: Notify,
    /// Held by any task other than apply that modifies the store.
    turn: tokio::sync::Mutex<()>,
}

impl<B> Default for Installation<B> {
    fn default() -> Self {
        let (is_under_way, turn) = (AtomicBool::new(false), tokio::sync::Mutex::new(()));
        Self { staged: Mutex::new(None), is_under_way, changed: Notify::new(), turn }
    }
}

impl<B> Installation<B> {
    fn is_under_way(&self) -> bool {
        self.is_under_way.load(Ordering::SeqCst)
    }

    fn set_under_way(&self, is_under_way: bool) {
        self.is_under_way.store(is_under_way, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    async fn until_under_way(&self, is_under_way: bool) {
        loop {
            let changed = self.changed.notified();
            if self.is_under_way() == is_under_way {
                return;
            }
            changed.await;
        }
    }
}

impl<B: Backend> Store<B> {
    /// The slot for the store that is waiting to be installed.
    pub(crate) fn staged(&self) -> MutexGuard<'_, Option<Self>> {
        self.shared.installation.staged.lock().expect("a panic ends the process")
    }

    /// Takes over the contents of `next`, whose file has already replaced the store's. No apply or commit may run
    /// concurrently.
    pub(crate) async fn install(&self, next: Self) {
        let installation = &self.shared.installation;
        installation.set_under_way(true);
        let _turn = installation.turn.lock().await;
        let until = Instant::now() + READERS_PATIENCE;
        while self.swept() < next.swept() && self.read().compactions.is_read() && Instant::now() < until {
            tokio::time::sleep(READERS_PAUSE).await;
        }
        self.exchange(&next);
        self.tell_size(next.size());
        installation.set_under_way(false);
        self.tell_news();
    }

    /// Leaves the old contents in `next`, so that they are freed outside the lock.
    fn exchange(&self, next: &Self) {
        let (present, next_state) = (&mut *self.write(), &mut *next.write());
        assert!(present.current <= next_state.current, "a snapshot lies ahead of what is applied");
        Arc::make_mut(&mut next_state.membership).limit_learners(present.membership.learners_max());
        next_state.compactions.take_over(&mut present.compactions);
        next_state.recent = present.recent.emptied();
        // It is unknown which tokens were invalidated in between: disabling and re-enabling auth leaves no trace other
        // than the revision.
        if present.auth.revision() != next_state.auth.revision() && !mutated!(TokensKept) {
            self.shared.tokens.lose();
        }
        self.shared.backend.switch_to(next.backend().clone());
        std::mem::swap(present, next_state);
    }

    /// Waits for any install in progress, then pins the rows of the current store. For serializable reads, which do not
    /// wait for Raft.
    pub async fn pin_installed(&self) -> Pin {
        loop {
            // Pin first, so that an install that starts after the check sees the pin.
            let pin = self.read().compactions.pin();
            if !self.shared.installation.is_under_way() {
                return pin;
            }
            drop(pin);
            self.shared.installation.until_under_way(false).await;
        }
    }

    /// How many installs have invalidated all simple tokens.
    #[must_use]
    pub fn token_losses(&self) -> u64 {
        self.shared.tokens.losses()
    }

    /// Waits until the next snapshot is installed.
    pub async fn next_installed(&self) {
        self.shared.installation.changed.notified().await;
        self.shared.installation.until_under_way(false).await;
    }

    /// Runs `work` on the current contents. `None` if an install cancelled it.
    pub(crate) async fn unless_replaced<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let installation = &self.shared.installation;
        installation.until_under_way(false).await;
        let _turn = installation.turn.lock().await;
        tokio::select! {
            biased;
            () = installation.until_under_way(true) => None,
            done = work => Some(done),
        }
    }
}

#[cfg(test)]
#[cfg(not(madsim))]
mod tests {
    use std::time::Duration;

    use detcd_core::apply::Write;
    use detcd_core::auth::AuthWrite;
    use detcd_core::ids::{Index, Term};
    use tokio::time::sleep;

    use super::*;
    use crate::store::leases::LeaseSettings;
    use crate::store::memory::MemoryBackend;
    use crate::store::tokens;

    /// A store reloaded after committing these writes.
    async fn store(writes: Vec<Write>) -> Store<MemoryBackend> {
        let (backend, rules) = (MemoryBackend::default(), LeaseSettings::new(Duration::from_millis(100), 10));
        let store = Store::load(backend.clone(), rules).await.unwrap();
        store.absorb(writes, &[], Index(1), Term(1));
        backend.commit(&store.seal()).await.unwrap();
        Store::load(backend, rules).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn earlier_readers_have_their_time_and_later_ones_wait() {
        for reads_for in [Duration::from_secs(1), Duration::from_secs(60)] {
            let (present, next) = (store(vec![]).await, store(vec![Write::Compacted(7)]).await);
            let (view, began) = (present.view(), Instant::now());
            let earlier = async move {
                sleep(reads_for).await;
                drop(view);
            };
            let later = async {
                sleep(Duration::from_millis(100)).await;
                let _pin = present.pin_installed().await;
                (present.compacted(), began.elapsed().as_secs())
            };
            let ((), (), seen) = tokio::join!(present.install(next), earlier, later);
            assert_eq!(seen, (7, reads_for.min(READERS_PATIENCE).as_secs()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_sweep_is_given_up_for_it() {
        let (present, next) = (store(vec![]).await, store(vec![]).await);
        let (swept, ()) = tokio::join!(present.unless_replaced(sleep(Duration::from_secs(9))), present.install(next));
        assert_eq!(swept, None);
        assert_eq!(present.unless_replaced(async {}).await, Some(()));
    }

    #[tokio::test]
    async fn tokens_last_only_if_no_user_has_changed() {
        let revision = |revision| vec![Write::Auth(AuthWrite::Revision(revision))];
        for (later, user) in [(5, Some("anna")), (6, None)] {
            let present = store(revision(5)).await;
            let given = AuthWrite::TokenGiven { user: "anna".to_owned(), prefix: "t".to_owned() };
            present.absorb(vec![Write::Auth(given)], &[], Index(2), Term(1));
            present.install(store(revision(later)).await).await;
            assert_eq!(present.user_of_token(&tokens::text("t", Index(2))).as_deref(), user);
        }
    }
}
