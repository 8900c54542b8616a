//! The apiservers' watch caches: one watch per apiserver and resource, each on its own stream.
//!
//! A cache keeps only its revision. Every write has its own revision, so a watch's events must strictly increase, also
//! relative to progress notifications.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use detcd_proto::etcdserverpb::watch_request::RequestUnion;
use detcd_proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::api::{Client, REQUEST_TIMEOUT, revision_of, timed_out};
use super::writes::Writer;
use crate::load::stream::Call;
use crate::load::timestamp::{self, TIMESTAMP_BYTES};
use crate::load::watchers::{WATCH, next_response};
use crate::load::{Latency, LoadError};

/// etcd drops a progress request while a watcher is unsynced, so Kubernetes repeats it at this interval.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The tasks that read the watches. A task returns only if its watch fails.
pub(super) type WatchTasks = JoinSet<Result<(), LoadError>>;

#[derive(Default)]
pub(super) struct Cache {
    revision: watch::Sender<i64>,
    progress_wanted: Notify,
    /// From sending a write to receiving its event.
    latency: Mutex<Latency>,
}

impl Cache {
    /// Starts a cache on each of the writer's connections. No write may be in flight.
    pub(super) async fn start_all(writer: &Writer, tasks: &mut WatchTasks) -> Result<Vec<Arc<Self>>, LoadError> {
        let mut caches = Vec::new();
        for client in &writer.clients {
            let cache = Arc::new(Self::default());
            let revision = client.revision().await?;
            cache.revision.send_replace(revision);
            let (key, range_end) = writer.resource.range();
            let create = WatchCreateRequest {
                key,
                range_end,
                start_revision: revision + 1,
                prev_kv: true,
                progress_notify: true,
                ..WatchCreateRequest::default()
            };
            let mut call = client.caller.clone().open(WATCH).await?;
            call.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })?;
            if !next_response(&mut call).await?.created {
                return Err(LoadError::Aborted("failed to create a watcher".to_owned()));
            }
            tasks.spawn(Arc::clone(&cache).read_watch(call));
            caches.push(cache);
        }
        Ok(caches)
    }

    async fn read_watch(self: Arc<Self>, mut call: Call) -> Result<(), LoadError> {
        let progress = WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) };
        loop {
            tokio::select! {
                response = next_response(&mut call) => self.apply(&response?)?,
                () = self.progress_wanted.notified() => call.send(&progress)?,
            }
        }
    }

    fn apply(&self, response: &WatchResponse) -> Result<(), LoadError> {
        let mut revision = *self.revision.borrow();
        if response.events.is_empty() {
            revision = revision.max(revision_of(response.header.as_ref())?);
        }
        let mut latency = self.latency.lock().expect("lock is not poisoned");
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            if kv.mod_revision <= revision {
                return Err(LoadError::Aborted(format!("a watch sent revision {} after {revision}", kv.mod_revision)));
            }
            revision = kv.mod_revision;
            let age = kv.value.last_chunk::<TIMESTAMP_BYTES>().and_then(|sent| timestamp::age(sent));
            latency.record(age.ok_or_else(|| LoadError::Aborted("an event has no valid timestamp".to_owned()))?);
        }
        self.revision.send_replace(revision);
        Ok(())
    }

    /// Requests progress notifications until the cache has reached `revision`.
    pub(super) async fn wait_for(&self, revision: i64) -> Result<(), LoadError> {
        let started = Instant::now();
        let mut receiver = self.revision.subscribe();
        while *receiver.borrow() < revision {
            if REQUEST_TIMEOUT < started.elapsed() {
                return Err(timed_out("watch progress"));
            }
            self.progress_wanted.notify_one();
            let _ = timeout(PROGRESS_INTERVAL, receiver.wait_for(|&reached| revision <= reached)).await;
        }
        Ok(())
    }

    pub(super) async fn consistent_get(self: Arc<Self>, client: Client) -> Result<(), LoadError> {
        self.wait_for(client.revision().await?).await
    }

    pub(super) fn merge_latency_into(&self, total: &mut Latency) {
        total.merge(&self.latency.lock().expect("lock is not poisoned"));
    }
}

#[cfg(test)]
mod tests {
    use detcd_proto::etcdserverpb::ResponseHeader;
    use detcd_proto::mvccpb::{Event, KeyValue};

    use super::*;

    fn response(revision: i64, events: &[i64]) -> WatchResponse {
        let kv =
            |mod_revision| KeyValue { mod_revision, value: timestamp::now().to_vec().into(), ..KeyValue::default() };
        WatchResponse {
            header: Some(ResponseHeader { revision, ..ResponseHeader::default() }),
            events: events.iter().map(|&revision| Event { kv: Some(kv(revision)), ..Event::default() }).collect(),
            ..WatchResponse::default()
        }
    }

    #[test]
    fn only_a_progress_notification_advances_the_cache_to_its_header() {
        let cache = Cache::default();
        cache.apply(&response(9, &[3, 5])).unwrap();
        assert_eq!(*cache.revision.borrow(), 5);
        cache.apply(&response(9, &[])).unwrap();
        assert_eq!(*cache.revision.borrow(), 9);
    }

    #[test]
    fn event_behind_a_progress_notification_is_an_error() {
        let cache = Cache::default();
        cache.apply(&response(9, &[])).unwrap();
        assert!(cache.apply(&response(9, &[9])).is_err());
    }
}
