//! A client that balances and retries as etcd's Go client does: round-robin over the connected endpoints.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use detcd_services::request::diversion::Reconnect;
use pb::kv_server::Kv as _;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Response, Status};

use super::local_client::{LocalClient, Services};
use crate::record::leases::now;

/// The Go client's default.
pub(crate) const GO_ATTEMPTS: usize = 100;
pub(super) const BACKOFF: Duration = Duration::from_millis(25);
const WATCH_BACKOFF_MAX: Duration = Duration::from_millis(100);

/// The error with which a sick member sends a client elsewhere.
pub(super) const DIVERTED: &str = "there is no connection available";

const RECONNECT_INTERVAL: Duration = Duration::from_millis(20);

/// Decides which errors are safe to retry.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Effect {
    Read,
    Write,
}

/// What a member learns about a Go client from each of its requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GoHead {
    pub(crate) address: SocketAddr,
    pub(crate) deadline: Option<Duration>,
}

impl GoHead {
    pub(super) fn add_to<T>(self, request: &mut Request<T>) {
        request.metadata_mut().insert("client-api-version", "3.7".parse().expect("ASCII"));
        request.extensions_mut().insert(self.address);
        if let Some(deadline) = self.deadline {
            request.set_timeout(deadline);
        }
    }
}

pub(crate) struct BalancedClient {
    /// The attempts at a unary request. `None` is a plain gRPC client, which neither retries nor says that it would.
    pub(crate) go_attempts: Option<usize>,
    pub(crate) address: SocketAddr,
    pub(crate) endpoints: Vec<LocalClient>,
    /// How much longer the member at this position delays this client's handshake.
    pub(crate) handshake_delay: Box<dyn Fn(usize) -> Duration + Send + Sync>,
    pub(crate) position: Mutex<usize>,
}

impl BalancedClient {
    /// The next endpoint, and the head of a request to it.
    pub(crate) fn pick(&self) -> (LocalClient, Request<()>) {
        let mut position = self.position.lock().expect("a panic ends the run");
        let mut order = (1..=self.endpoints.len()).map(|step| (*position + step) % self.endpoints.len());
        *position = order.find(|at| self.is_ready(*at)).unwrap_or(0);
        let mut head = Request::new(());
        if self.go_attempts.is_some() {
            head.metadata_mut().insert("client-api-version", "3.7".parse().expect("ASCII"));
        }
        head.extensions_mut().insert(self.address);
        head.extensions_mut().insert(Reconnect::default());
        (self.endpoints[*position].clone(), head)
    }

    fn is_ready(&self, position: usize) -> bool {
        self.endpoints[position].is_open() && (self.handshake_delay)(position).is_zero()
    }

    /// The Go client waits for a connection before each attempt. A plain client fails at once.
    pub(crate) async fn wait_until_ready(&self) {
        while self.go_attempts.is_some() && !(0..self.endpoints.len()).any(|at| self.is_ready(at)) {
            // All waiting requests are sent as soon as a handshake completes.
            let delays = (0..self.endpoints.len()).map(&self.handshake_delay).filter(|delay| !delay.is_zero());
            sleep(delays.fold(RECONNECT_INTERVAL, Duration::min)).await;
        }
    }

    /// Sends a put, or else a linearizable get. Returns the revision.
    pub(crate) async fn call(&self, put: Option<pb::PutRequest>, limit: Duration) -> Result<i64, Status> {
        let effect = if put.is_some() { Effect::Write } else { Effect::Read };
        let header = self.unary(effect, Some(limit), |services, head| {
            let put = put.clone();
            async move {
                let get = pb::RangeRequest { key: "k".into(), ..Default::default() };
                Ok(match put {
                    Some(put) => services.kv.put(head.map(|()| put)).await?.map(|response| response.header),
                    None => services.kv.range(head.map(|()| get)).await?.map(|response| response.header),
                })
            }
        });
        Ok(header.await?.unwrap_or_default().revision)
    }

    /// Makes a request, with its retries, within `limit`. `send` makes one attempt with the head that it gets.
    pub(crate) async fn unary<T, F>(
        &self,
        effect: Effect,
        limit: Option<Duration>,
        send: impl Fn(Arc<Services>, Request<()>) -> F,
    ) -> Result<T, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let deadline = limit.map(|limit| now() + limit);
        let attempts = async {
            for attempt in 0..self.go_attempts.unwrap_or(1) {
                if 0 < attempt && attempt % (self.endpoints.len() / 2 + 1) == 0 {
                    sleep(BACKOFF).await;
                }
                self.wait_until_ready().await;
                let (member, mut head) = self.pick();
                if let Some(deadline) = deadline {
                    head.set_timeout(deadline.saturating_sub(now()));
                }
                match member.call(|services| send(services, head)).await {
                    Err(status) if self.go_attempts.is_some() && is_retried(&status, effect) => {
                        if Some(attempt + 1) == self.go_attempts {
                            return Err(Status::unavailable(format!("no attempt is left: {}", status.message())));
                        }
                    }
                    result => return result,
                }
            }
            unreachable!("the last attempt returns")
        };
        let Some(limit) = limit else { return attempts.await };
        timeout(limit, attempts).await.map_err(|_| Status::deadline_exceeded("the client's deadline"))?
    }

    /// Watches all keys for good, and adds the arrival time of each revision from 2 on.
    pub(crate) async fn watch(self: Arc<Self>, arrivals: Arc<Mutex<Vec<Duration>>>) {
        let (mut next, mut backoff) = (2, Duration::from_millis(1));
        loop {
            let ((member, head), (requests, receiver)) = (self.pick(), mpsc::channel(1));
            let create = pb::WatchCreateRequest {
                key: "k".into(),
                range_end: "l".into(),
                start_revision: next,
                ..Default::default()
            };
            let _ = requests.try_send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
            if let Ok(mut stream) = member.watch(head.map(|()| receiver), 16) {
                while let Ok(Some(response)) = stream.responses.message().await {
                    for kv in response.events.iter().flat_map(|event| &event.kv) {
                        assert_eq!(kv.mod_revision, next, "a resumed watch has a gap or a duplicate");
                        arrivals.lock().expect("a panic ends the run").push(now());
                        next += 1;
                    }
                }
            }
            backoff = (backoff * 5 / 4).min(WATCH_BACKOFF_MAX);
            sleep(backoff).await;
        }
    }
}

fn is_retried(status: &Status, effect: Effect) -> bool {
    match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => true,
        Code::Unavailable => effect == Effect::Read || status.message() == DIVERTED,
        _ => false,
    }
}
