//! A store that a leader sent takes the place of the present one, while the member serves.
//!
//! It is a later state of the same history. So to whoever reads, it is as if many entries had been applied at once, perhaps with a compaction among them: readers that began before get the time
//! that a sweep would give them, and watchers go on in the history. Invariant: index and backend change places under the store's lock, and no sweep is under way then.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Notify;

use super::Store;
use super::backend::Backend;
use super::compaction::{Pin, READERS_PATIENCE, READERS_PAUSE};
use crate::clock::Instant;
use crate::mutants::mutated;

/// Where an installation stands.
pub(super) struct Installation<B> {
    /// The store that waits for its turn.
    staged: Mutex<Option<Store<B>>>,
    is_under_way: AtomicBool,
    /// Rings when one begins, and when it ends.
    changed: Notify,
    /// Held by whoever changes the store apart from apply.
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
    /// The place of the store that waits for its turn.
    pub(crate) fn staged(&self) -> MutexGuard<'_, Option<Self>> {
        self.shared.installation.staged.lock().expect("a panic ends the process")
    }

    /// Takes the contents of `next`, whose file is the store's already. Nothing is applied or committed meanwhile.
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

    /// Leaves the earlier contents in `next`, so that they are freed outside the lock.
    fn exchange(&self, next: &Self) {
        let (present, next_state) = (&mut *self.write(), &mut *next.write());
        assert!(present.current <= next_state.current, "a snapshot lies ahead of what is applied");
        Arc::make_mut(&mut next_state.membership).limit_learners(present.membership.learners_max());
        next_state.compactions.take_over(&mut present.compactions);
        next_state.recent = present.recent.emptied();
        // Nobody knows which were ended in between: switching authentication off and on leaves no other trace.
        if present.auth.revision() != next_state.auth.revision() && !mutated!(TokensKept) {
            self.shared.tokens.lose();
        }
        self.shared.backend.switch_to(next.backend().clone());
        std::mem::swap(present, next_state);
    }

    /// Waits while a store is installed, and keeps the rows of the one that counts then. For reads that do not wait for the log.
    pub async fn pin_installed(&self) -> Pin {
        loop {
            // In this order: an installation that begins later finds the pin.
            let pin = self.read().compactions.pin();
            if !self.shared.installation.is_under_way() {
                return pin;
            }
            drop(pin);
            self.shared.installation.until_under_way(false).await;
        }
    }

    /// How often an installation has taken all simple tokens with it.
    #[must_use]
    pub fn token_losses(&self) -> u64 {
        self.shared.tokens.losses()
    }

    /// Waits until the next store has been installed.
    pub async fn next_installed(&self) {
        self.shared.installation.changed.notified().await;
        self.shared.installation.until_under_way(false).await;
    }

    /// Does work on the present contents. `None`: it was given up, since they are replaced.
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

    /// A store as a start finds it after these writes.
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
