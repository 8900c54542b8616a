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
use super::compaction::{Pin, READERS_POLL_INTERVAL, READERS_TIMEOUT};
use crate::clock::Instant;
use crate::mutants::mutated;

/// The state of snapshot installation.
pub(super) struct Installation<B> {
    /// The store that is waiting to be installed.
    staged: Mutex<Option<Store<B>>>,
    in_progress: AtomicBool,
    /// Notified when an install starts and when it ends.
    changed: Notify,
    /// Held by any task other than apply that modifies the store.
    exclusive: tokio::sync::Mutex<()>,
}

impl<B> Default for Installation<B> {
    fn default() -> Self {
        let in_progress = AtomicBool::new(false);
        let exclusive = tokio::sync::Mutex::new(());
        Self { staged: Mutex::new(None), in_progress, changed: Notify::new(), exclusive }
    }
}

impl<B> Installation<B> {
    fn is_in_progress(&self) -> bool {
        self.in_progress.load(Ordering::SeqCst)
    }

    fn set_in_progress(&self, in_progress: bool) {
        self.in_progress.store(in_progress, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    async fn wait_for_state(&self, in_progress: bool) {
        loop {
            let changed = self.changed.notified();
            if self.is_in_progress() == in_progress {
                return;
            }
            changed.await;
        }
    }
}

impl<B: Backend> Store<B> {
    /// The slot for the store that is waiting to be installed.
    pub(crate) fn staged(&self) -> MutexGuard<'_, Option<Self>> {
        self.shared.installation.staged.lock().expect("a panic aborts the process")
    }

    /// Takes over the contents of `next`, whose file has already replaced the store's. No apply or commit may run
    /// concurrently.
    pub(crate) async fn install(&self, next: Self) {
        assert!(!next.is_partial(), "a partial store lacks keys");
        let installation = &self.shared.installation;
        installation.set_in_progress(true);
        let _guard = installation.exclusive.lock().await;
        let deadline = Instant::now() + READERS_TIMEOUT;
        while self.swept() < next.swept() && self.read().compactions.has_readers() && Instant::now() < deadline {
            tokio::time::sleep(READERS_POLL_INTERVAL).await;
        }
        self.swap_state(&next);
        self.record_size(next.size());
        installation.set_in_progress(false);
        self.shared.holds_changed.notify_waiters();
        self.notify_watchers();
    }

    /// Leaves the old contents in `next`, so that they are freed outside the lock.
    fn swap_state(&self, next: &Self) {
        let (current, next_state) = (&mut *self.write(), &mut *next.write());
        assert!(current.current <= next_state.current, "a snapshot is never behind the store");
        Arc::make_mut(&mut next_state.membership).set_learners_max(current.membership.learners_max());
        next_state.compactions.inherit_from(&mut current.compactions);
        next_state.recent = current.recent.cleared();
        // It is unknown which tokens were invalidated in between: disabling and re-enabling auth leaves no trace other
        // than the revision.
        let mut has_auth_changed = current.auth.revision() != next_state.auth.revision();
        if mutated!(TokensKept) {
            has_auth_changed = false;
        }
        if has_auth_changed {
            self.shared.tokens.reset();
        } else {
            std::mem::swap(&mut current.password_ages, &mut next_state.password_ages);
        }
        self.shared.backend.switch_to(next.backend().clone());
        std::mem::swap(current, next_state);
    }

    /// Waits for any install in progress, then pins the rows of the current store. For serializable reads, which do not
    /// wait for Raft.
    pub async fn pin_installed(&self) -> Pin {
        loop {
            // Pin first, so that an install that starts after the check sees the pin.
            let pin = self.read().compactions.pin();
            if !self.shared.installation.is_in_progress() {
                return pin;
            }
            drop(pin);
            self.shared.installation.wait_for_state(false).await;
        }
    }

    /// How many installs have invalidated all simple tokens.
    #[must_use]
    pub fn token_invalidations(&self) -> u64 {
        self.shared.tokens.resets()
    }

    /// Waits until the next snapshot is installed.
    pub async fn next_installed(&self) {
        self.shared.installation.changed.notified().await;
        self.shared.installation.wait_for_state(false).await;
    }

    /// Runs `work` on the current contents. `None` if an install cancelled it.
    pub(crate) async fn unless_replaced<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let installation = &self.shared.installation;
        installation.wait_for_state(false).await;
        let _guard = installation.exclusive.lock().await;
        tokio::select! {
            biased;
            () = installation.wait_for_state(true) => None,
            output = work => Some(output),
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
        let backend = MemoryBackend::default();
        let settings = LeaseSettings::new(Duration::from_millis(100), 10);
        let store = Store::load(backend.clone(), settings).await.unwrap();
        store.apply_writes(writes, &[], Index(1), Term(1));
        backend.commit(&store.seal()).await.unwrap();
        Store::load(backend, settings).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn install_waits_for_earlier_readers_and_blocks_later_ones() {
        for read_duration in [Duration::from_secs(1), Duration::from_secs(60)] {
            let current = store(vec![]).await;
            let next = store(vec![Write::Compacted(7)]).await;
            let view = current.view();
            let started = Instant::now();
            let earlier = async move {
                sleep(read_duration).await;
                drop(view);
            };
            let later = async {
                sleep(Duration::from_millis(100)).await;
                let _pin = current.pin_installed().await;
                (current.compacted(), started.elapsed().as_secs())
            };
            let ((), (), observed) = tokio::join!(current.install(next), earlier, later);
            assert_eq!(observed, (7, read_duration.min(READERS_TIMEOUT).as_secs()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn install_cancels_running_sweep() {
        let (current, next) = (store(vec![]).await, store(vec![]).await);
        let (swept, ()) = tokio::join!(current.unless_replaced(sleep(Duration::from_secs(9))), current.install(next));
        assert_eq!(swept, None);
        assert_eq!(current.unless_replaced(async {}).await, Some(()));
    }

    #[tokio::test]
    async fn tokens_survive_install_only_if_auth_revision_is_unchanged() {
        let revision = |revision| vec![Write::Auth(AuthWrite::Revision(revision))];
        for (later, user) in [(5, Some("anna")), (6, None)] {
            let current = store(revision(5)).await;
            let issued = AuthWrite::TokenIssued { user: "anna".to_owned(), prefix: "t".to_owned() };
            current.apply_writes(vec![Write::Auth(issued)], &[], Index(2), Term(1));
            current.install(store(revision(later)).await).await;
            assert_eq!(current.user_for_token(&tokens::format_token("t", Index(2))).as_deref(), user);
        }
    }
}
