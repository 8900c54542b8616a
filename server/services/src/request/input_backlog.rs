//! Lets a watch stream know whether the member is behind in reading its connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether a connection has input that the member has had no time to read. It is an extension of watch requests.
///
/// A client's flow-control updates wait behind its requests. On a saturated member, a stream can therefore run out of
/// window although its client has read everything. That is usual with Kubernetes, which watches and writes a resource
/// on the same connection.
#[derive(Clone, Debug, Default)]
pub struct InputBacklog {
    exists: Arc<AtomicBool>,
}

impl InputBacklog {
    pub fn set(&self, exists: bool) {
        self.exists.store(exists, Ordering::Relaxed);
    }

    #[must_use]
    pub fn exists(&self) -> bool {
        self.exists.load(Ordering::Relaxed)
    }
}
