//! The storage as the tools use it. It retries each request through an outage, so that a restore continues with the
//! object that failed. It also notes which objects are encrypted.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use detcd_backup::archive::{Listed, Storage, StorageFuture, is_encrypted, parse_name};
use detcd_backup::error::BackupError;
use tokio::time::{Instant, sleep};

use crate::text::{self, eprint_line};

const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

pub(super) struct ToolStorage {
    inner: Arc<dyn Storage>,
    retry_timeout: Duration,
    has_responded: AtomicBool,
    is_failing: AtomicBool,
    /// The index and the name of the newest unencrypted object that was read.
    plaintext: Mutex<Option<(u64, String)>>,
}

impl ToolStorage {
    pub(super) fn new(inner: Arc<dyn Storage>, retry_timeout: Duration) -> Self {
        let (has_responded, is_failing, plaintext) = Default::default();
        Self { inner, retry_timeout, has_responded, is_failing, plaintext }
    }

    pub(super) fn take_plaintext(&self) -> Option<String> {
        self.plaintext.lock().unwrap_or_else(PoisonError::into_inner).take().map(|(_, name)| name)
    }

    /// A server that has never responded more likely has a mistyped endpoint than an outage.
    fn is_outage(&self, cause: &str) -> bool {
        self.has_responded.load(Ordering::Relaxed)
            || cause.contains("status code: 5")
            || cause.contains("status code: 429")
    }

    fn retry<'a, T: Send + 'a>(
        &'a self,
        request: impl Fn() -> StorageFuture<'a, T> + Send + 'a,
    ) -> StorageFuture<'a, T> {
        Box::pin(async move {
            let started = Instant::now();
            loop {
                match request().await {
                    Err(BackupError::Unavailable(cause))
                        if self.is_outage(&cause) && started.elapsed() < self.retry_timeout =>
                    {
                        if !self.is_failing.swap(true, Ordering::Relaxed) {
                            eprint_line(format!(
                                "Warning: {cause}; retrying for {}",
                                text::duration(self.retry_timeout)
                            ));
                        }
                    }
                    result => {
                        self.has_responded.store(true, Ordering::Relaxed);
                        self.is_failing.store(false, Ordering::Relaxed);
                        return result;
                    }
                }
                sleep((started.elapsed() / 2).clamp(Duration::from_millis(200), RETRY_DELAY_MAX)).await;
            }
        })
    }
}

impl Storage for ToolStorage {
    fn put(&self, name: String, contents: Bytes) -> StorageFuture<'_, ()> {
        // The tools write only records, and a read-only or full archive must not delay their result.
        self.inner.put(name, contents)
    }

    fn get(&self, name: String) -> StorageFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let object = self.retry(|| self.inner.get(name.clone())).await?;
            if let Some((_, (segment, _))) = parse_name(&name)
                && object.as_ref().is_some_and(|bytes| !is_encrypted(bytes))
            {
                let mut newest = self.plaintext.lock().unwrap_or_else(PoisonError::into_inner);
                *newest = newest.take().max(Some((segment.index, name)));
            }
            Ok(object)
        })
    }

    fn list(&self, directory: String, after: String) -> StorageFuture<'_, Vec<Listed>> {
        self.retry(move || self.inner.list(directory.clone(), after.clone()))
    }

    fn delete(&self, names: Vec<String>) -> StorageFuture<'_, usize> {
        self.retry(move || self.inner.delete(names.clone()))
    }
}
