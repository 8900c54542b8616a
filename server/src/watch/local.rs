//! A watcher of the server itself: how a service waits for changes on behalf of its caller, whose rights are looked at as for any watcher.
//!
//! It has a stream of the fan-out of its own, with the same bounds as a client's, and ends when it is dropped.

use std::future::poll_fn;

use detcd_core::watch::{Create, Delivery, Events, Payload};
use detcd_io::store::backend::Backend;
use tonic::Status;

use super::handle::{FanoutStopped, WatchStreamHandle};
use super::outbox::{Message, WatchRefusal};
use crate::auth::Caller;
use crate::context::ServerContext;
use crate::status::{self, Refused};

/// One watcher.
#[derive(Debug)]
pub(crate) struct LocalWatcher {
    stream: WatchStreamHandle,
}

impl<B: Backend> ServerContext<B> {
    /// Creates a watcher. With `wants_leader`, it ends when there is no leader for long.
    ///
    /// # Errors
    /// The member is stopping.
    pub(crate) async fn watch(
        &self,
        caller: &Caller,
        create: Create,
        wants_leader: bool,
    ) -> Result<LocalWatcher, Status> {
        let judged = self.judge_watch(caller, create).await;
        let stream = self.fanout().open(wants_leader).await.map_err(|FanoutStopped| Refused::Stopped)?;
        let watcher = LocalWatcher { stream };
        watcher.stream.create(judged).await.map_err(|FanoutStopped| Refused::Stopped)?;
        Ok(watcher)
    }
}

impl LocalWatcher {
    /// Waits for the next changes, and says at which revision they were told. `None`: what comes next was compacted.
    ///
    /// # Errors
    /// The caller may not watch this, or there is no leader.
    pub(crate) async fn next(&self) -> Result<Option<(i64, Events)>, Status> {
        loop {
            match poll_fn(|context| self.stream.outbox.poll_next(context)).await? {
                Message::Delivery(Delivery { what: Payload::Events { revision, events, .. }, .. }) => {
                    return Ok(Some((revision, events)));
                }
                Message::Delivery(Delivery { what: Payload::Compacted { .. }, .. }) => return Ok(None),
                Message::Refused { why: WatchRefusal::Denied(why), .. } => {
                    return Err(status::status(status::rejected(why)));
                }
                Message::Refused { why: WatchRefusal::Invalid(why), .. } => {
                    unreachable!("a service asks for watchers that can be: {why:?}")
                }
                Message::Created { .. } | Message::Cancelled { .. } | Message::Progress { .. } => {}
            }
        }
    }
}

impl Drop for LocalWatcher {
    fn drop(&mut self) {
        self.stream.outbox.close();
    }
}
