//! Drives the watch hub, with one task per link and one per client stream for its requests.
//!
//! The transport polls responses straight from the hub. The lock is never held across an await.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use futures_util::{Stream, StreamExt as _, stream};
use pb::watch_request::RequestUnion;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::{Messages, NO_LEADER, Proxy, TOO_MANY_REQUESTS, lock, retryable};
use crate::state::watch::{Effect, Hub, LinkId, StreamId};
use crate::state::{Caller, Limits, cache};

/// The delay before retrying a link that got no response, or a progress request.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const CURSOR_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
const AUTH_RETRIES: usize = 3;

struct AbortOnDrop(JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[derive(Default)]
struct Client {
    readable: Option<Waker>,
    writable: Option<Waker>,
    end: Option<(Option<Bytes>, Status)>,
}

pub(super) struct Watches {
    pub(super) hub: Hub,
    clients: BTreeMap<StreamId, Client>,
    /// Each link's task, and the signal that makes it send requests.
    links: BTreeMap<LinkId, (AbortOnDrop, Arc<Notify>)>,
}

impl Watches {
    pub(super) fn new(limits: Limits) -> Self {
        Self { hub: Hub::new(limits), clients: BTreeMap::new(), links: BTreeMap::new() }
    }
}

impl Proxy {
    /// Serves a watch stream. Returns the gRPC response body, whose chunks need not end at message boundaries.
    pub fn watch(self: &Arc<Self>, caller: Caller, requests: Messages<pb::WatchRequest>) -> Messages<Bytes> {
        let id = self.update(|watches| {
            let id = watches.hub.open(caller.clone());
            watches.clients.insert(id, Client::default());
            id
        });
        let proxy = Arc::clone(self);
        let reader = tokio::spawn(async move {
            if let Err(status) = proxy.read_requests(id, caller, requests).await {
                proxy.update(|watches| watches.hub.end(id, retryable(status)));
            }
        });
        Responses { proxy: Arc::clone(self), id, _reader: AbortOnDrop(reader) }.boxed()
    }

    /// Steps the hub, and executes its effects.
    fn update<T>(self: &Arc<Self>, step: impl FnOnce(&mut Watches) -> T) -> T {
        let mut watches = lock(&self.watches);
        let mut wakers = Vec::new();
        let result = step(&mut watches);
        let Watches { hub, clients, links } = &mut *watches;
        for effect in hub.effects.drain(..) {
            match effect {
                Effect::Open(id, caller) => {
                    let wakeup = Arc::new(Notify::new());
                    let task = tokio::spawn(Arc::clone(self).run_link(id, caller, Arc::clone(&wakeup)));
                    links.insert(id, (AbortOnDrop(task), wakeup));
                }
                Effect::Close(id) => drop(links.remove(&id)),
                Effect::Send(id) => links[&id].1.notify_one(),
                Effect::Readable(id) => wakers.extend(clients.get_mut(&id).and_then(|client| client.readable.take())),
                Effect::Writable(id) => wakers.extend(clients.get_mut(&id).and_then(|client| client.writable.take())),
                Effect::End(id, remainder, status) => {
                    let Some(client) = clients.get_mut(&id) else { continue };
                    client.end = Some((remainder, status));
                    wakers.extend(client.readable.take());
                }
            }
        }
        drop(watches);
        wakers.into_iter().for_each(Waker::wake);
        result
    }

    async fn read_requests(
        self: &Arc<Self>,
        id: StreamId,
        caller: Caller,
        mut requests: Messages<pb::WatchRequest>,
    ) -> Result<(), Status> {
        while let Some(request) = requests.next().await.transpose()? {
            poll_fn(|context| self.poll_writable(id, context)).await;
            match request.request_union {
                Some(RequestUnion::CreateRequest(request)) => Box::pin(self.create(id, &caller, request)).await?,
                Some(RequestUnion::CancelRequest(request)) => {
                    self.update(|watches| watches.hub.cancel(id, request.watch_id));
                }
                Some(RequestUnion::ProgressRequest(_)) => {
                    let header = self.current_header().await?;
                    self.update(|watches| watches.hub.request_progress(id, header));
                }
                None => {}
            }
        }
        Ok(())
    }

    fn poll_writable(self: &Arc<Self>, id: StreamId, context: &Context<'_>) -> Poll<()> {
        self.update(|Watches { hub, clients, .. }| {
            hub.shed();
            if hub.is_writable(id) {
                return Poll::Ready(());
            }
            clients.entry(id).and_modify(|client| client.writable = Some(context.waker().clone()));
            Poll::Pending
        })
    }

    /// An empty transaction needs no token, so this works after the stream's token has expired.
    async fn current_header(&self) -> Result<pb::ResponseHeader, Status> {
        self.probe(Caller::default(), pb::TxnRequest::default()).await
    }

    async fn authorize(&self, caller: &Caller, request: &pb::WatchCreateRequest) -> Result<pb::ResponseHeader, Status> {
        let probe = || self.probe(caller.clone(), cache::probe(&request.key, &request.range_end, 0));
        // Unlike a watch, a read fails if users or roles change while it runs.
        for _ in 0..AUTH_RETRIES {
            match probe().await {
                Err(status) if status.message() == "etcdserver: revision of auth store is old" => {}
                result => return result,
            }
        }
        probe().await
    }

    async fn create(
        self: &Arc<Self>,
        id: StreamId,
        caller: &Caller,
        mut request: pb::WatchCreateRequest,
    ) -> Result<(), Status> {
        if request.key.is_empty() {
            request.key = Bytes::from_static(b"\0");
        }
        let reason = if request.start_revision < 0 {
            "etcdserver: mvcc: required revision has been compacted".to_owned()
        } else {
            match self.authorize(caller, &request).await {
                Ok(header) => {
                    self.update(|watches| watches.hub.create(id, &request, header));
                    return Ok(());
                }
                Err(status) => match status.code() {
                    code @ (Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument) => {
                        format!("rpc error: code = {code:?} desc = {}", status.message())
                    }
                    _ => return Err(status),
                },
            }
        };
        let header = self.current_header().await?;
        self.update(|watches| watches.hub.reject(id, &reason, header));
        Ok(())
    }

    async fn run_link(self: Arc<Self>, id: LinkId, caller: Caller, wakeup: Arc<Notify>) {
        let ((sender, mut receiver), progress_sent) = (mpsc::channel(1), Notify::new());
        let requests = stream::poll_fn(move |context| receiver.poll_recv(context));
        let send = async {
            loop {
                wakeup.notified().await;
                while let Some(request) = self.update(|watches| watches.hub.next_request(id)) {
                    if matches!(request, RequestUnion::ProgressRequest(_)) {
                        progress_sent.notify_one();
                    }
                    // If the stream has failed, its responses give the cause.
                    let _ = sender.send(pb::WatchRequest { request_union: Some(request) }).await;
                }
            }
        };
        let retry_progress = async {
            loop {
                progress_sent.notified().await;
                while timeout(RETRY_DELAY, progress_sent.notified()).await.is_ok() {}
                self.update(|watches| watches.hub.retry_progress(id));
            }
        };
        let refresh_cursors = async {
            loop {
                sleep(CURSOR_REFRESH_INTERVAL).await;
                self.update(|watches| watches.hub.refresh_cursors(id));
            }
        };
        let mut has_responded = false;
        let receive = async {
            let mut responses = self.upstream.watch(caller, requests.boxed()).await?;
            while let Some(response) = responses.next().await.transpose()? {
                has_responded = true;
                self.update(|watches| watches.hub.on_response(id, &response));
            }
            Ok(())
        };
        let result: Result<(), Status> = tokio::select! {
            biased;
            // Receiving comes last, so that a busy link still sends requests.
            result = retry_progress => result,
            result = refresh_cursors => result,
            result = send => result,
            result = receive => result,
        };
        let error = result.err().map(retryable);
        if let Some(status) = &error
            && (status.message() == NO_LEADER || !matches!(status.code(), Code::Unavailable | Code::Cancelled))
        {
            return self.update(|watches| watches.hub.fail_link(id, status));
        }
        if !has_responded {
            sleep(RETRY_DELAY).await;
        }
        let rejection = error.as_ref().map(Status::message).filter(|message| *message == TOO_MANY_REQUESTS);
        self.update(|watches| watches.hub.resume_link(id, rejection));
    }
}

struct Responses {
    proxy: Arc<Proxy>,
    id: StreamId,
    _reader: AbortOnDrop,
}

impl Stream for Responses {
    type Item = Result<Bytes, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.proxy.update(|Watches { hub, clients, .. }| {
            if let Some(chunk) = hub.read(self.id) {
                return Poll::Ready(Some(Ok(chunk)));
            }
            let client = clients.get_mut(&self.id).expect("the client is registered until this is dropped");
            if let Some((remainder, status)) = &mut client.end {
                return Poll::Ready(Some(remainder.take().ok_or_else(|| status.clone())));
            }
            client.readable = Some(context.waker().clone());
            Poll::Pending
        })
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.proxy.update(|watches| {
            watches.clients.remove(&self.id);
            watches.hub.end(self.id, Status::cancelled("the client closed the stream"));
        });
    }
}
