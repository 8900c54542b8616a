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
use tonic::{Code, Request, Status};

use super::local_client::LocalClient;
use crate::record::leases::now;

const ATTEMPTS: usize = 100;
const BACKOFF: Duration = Duration::from_millis(25);
const WATCH_BACKOFF_MAX: Duration = Duration::from_millis(100);

pub(crate) struct BalancedClient {
    pub(crate) address: SocketAddr,
    pub(crate) endpoints: Vec<LocalClient>,
    /// Whether the member at this position delays this client's handshake.
    pub(crate) is_connecting: Box<dyn Fn(usize) -> bool + Send + Sync>,
    pub(crate) position: Mutex<usize>,
}

impl BalancedClient {
    /// The next endpoint, and the head of a request to it.
    pub(crate) fn pick(&self) -> (LocalClient, Request<()>) {
        let mut position = self.position.lock().expect("a panic ends the run");
        let mut order = (1..=self.endpoints.len()).map(|step| (*position + step) % self.endpoints.len());
        *position = order.find(|at| self.endpoints[*at].is_open() && !(self.is_connecting)(*at)).unwrap_or(0);
        let mut head = Request::new(());
        head.metadata_mut().insert("client-api-version", "3.7".parse().expect("ASCII"));
        head.extensions_mut().insert(self.address);
        head.extensions_mut().insert(Reconnect::default());
        (self.endpoints[*position].clone(), head)
    }

    /// Sends a put, or else a linearizable get. Returns the revision.
    pub(crate) async fn call(&self, put: Option<pb::PutRequest>, limit: Duration) -> Result<i64, Status> {
        let deadline = now() + limit;
        for attempt in 0..ATTEMPTS {
            if 0 < attempt && attempt % (self.endpoints.len() / 2 + 1) == 0 {
                sleep(BACKOFF).await;
            }
            let ((member, mut head), left) = (self.pick(), deadline.saturating_sub(now()));
            head.set_timeout(left);
            let (is_read, put) = (put.is_none(), put.clone());
            let response = member.call(|services| async move {
                let get = pb::RangeRequest { key: "k".into(), ..Default::default() };
                Ok(match put {
                    Some(put) => services.kv.put(head.map(|()| put)).await?.map(|response| response.header),
                    None => services.kv.range(head.map(|()| get)).await?.map(|response| response.header),
                })
            });
            match timeout(left, response).await.map_err(|_| Status::deadline_exceeded("the client's deadline"))? {
                Err(status) if is_retried(&status, is_read) => {}
                result => return result.map(|header| header.unwrap_or_default().revision),
            }
        }
        Err(Status::unavailable("no attempt is left"))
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

fn is_retried(status: &Status, is_read: bool) -> bool {
    match status.code() {
        Code::DeadlineExceeded | Code::Cancelled => true,
        Code::Unavailable => is_read || status.message() == "there is no connection available",
        _ => false,
    }
}
