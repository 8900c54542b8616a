//! Keeps the watches and renewals of a connection running while one of its requests waits for the disk.
//!
//! A connection's requests normally share its task (see [`crate::transport::streams`]), so a page fault stops them all.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use detcd_services::task;
use tokio::task::AbortHandle;

/// The kinds of streams that a connection has opened so far.
#[derive(Default)]
pub(super) struct Isolation {
    watches: AtomicBool,
    renews: AtomicBool,
}

impl Isolation {
    /// Whether a request needs its own task. Writes seldom read a row, so they pay for one only if a lease is at stake.
    pub(super) fn on_request(&self, path: &str) -> bool {
        match path {
            "/etcdserverpb.Watch/Watch" => self.watches.store(true, Relaxed),
            "/etcdserverpb.Lease/LeaseKeepAlive" => self.renews.store(true, Relaxed),
            _ => return self.renews.load(Relaxed) || self.watches.load(Relaxed) && path == "/etcdserverpb.KV/Range",
        }
        false
    }
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Starts a handler as a task, which ends when the request is cancelled.
pub(super) fn isolate<F: Future<Output: Send> + Send + 'static>(handler: F) -> impl Future<Output = F::Output> {
    let handle = task::spawn(handler);
    let guard = AbortOnDrop(handle.abort_handle());
    async move {
        let _guard = guard;
        task::join(handle).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_isolates_ranges_and_keep_alive_isolates_all_requests() {
        let isolation = Isolation::default();
        let methods = ["KV/Range", "Watch/Watch", "KV/Range", "KV/Txn", "Lease/LeaseKeepAlive", "KV/Txn"];
        let results = methods.map(|method| isolation.on_request(&format!("/etcdserverpb.{method}")));
        assert_eq!(results, [false, false, true, false, false, true]);
    }
}
