//! A client that renews many leases on one stream, with the timing of etcd's Go client.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use pb::lease_server::Lease as _;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tonic::{Request, Status, Streaming};

use super::context::ClientContext;
use super::local_client::LocalClient;
use crate::check::Violation;
use crate::check::renewals::{Refresh, RenewalOracle};
use crate::record::leases::now;

/// How often the client sends all renewals that are due, including unanswered ones. Also its delay before a reconnect.
pub(crate) const INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct KeepAliveStream {
    requests: mpsc::UnboundedSender<pb::LeaseKeepAliveRequest>,
    responses: ReceiverStream<Result<pb::LeaseKeepAliveResponse, Status>>,
    /// The unanswered requests, with their send times.
    in_flight: VecDeque<(i64, Duration)>,
}

impl KeepAliveStream {
    pub(crate) async fn open(member: &LocalClient) -> Option<Self> {
        Self::open_with(member, Request::new(())).await
    }

    /// Sends the metadata and extensions of `head`.
    pub(crate) async fn open_with(member: &LocalClient, head: Request<()>) -> Option<Self> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let request = head.map(|()| Streaming::from_stream(Box::pin(UnboundedReceiverStream::new(receiver).map(Ok))));
        let responses = member.call(|services| async move { services.lease.lease_keep_alive(request).await }).await;
        Some(Self { requests, responses: responses.ok()?, in_flight: VecDeque::new() })
    }

    pub(crate) fn send(&mut self, id: i64) {
        self.in_flight.push_back((id, now()));
        let _ = self.requests.send(pb::LeaseKeepAliveRequest { id });
    }

    /// Returns `None` if the stream has ended. Cancel safe.
    pub(crate) async fn receive(&mut self) -> Option<(pb::LeaseKeepAliveResponse, Refresh)> {
        let response = self.responses.next().await?.ok()?;
        let (id, sent) = self.in_flight.pop_front().expect("every response has a request");
        assert_eq!(response.id, id, "keep-alive responses must be in request order");
        Some((response, Refresh { sent, acknowledged: now() }))
    }
}

/// Renews the oracle's leases until shutdown. Starts at the first of `members`, and moves on when a stream ends.
pub(crate) async fn run(
    context: Arc<ClientContext>,
    members: Vec<LocalClient>,
    oracle: RenewalOracle,
) -> Result<RenewalOracle, Violation> {
    run_on(context, members.into_iter().cycle().map(|member| (member, Request::new(()))), oracle).await
}

/// Takes the next of `attempts` whenever a stream ends.
pub(crate) async fn run_on(
    context: Arc<ClientContext>,
    attempts: impl Iterator<Item = (LocalClient, Request<()>)>,
    mut oracle: RenewalOracle,
) -> Result<RenewalOracle, Violation> {
    for (member, head) in attempts {
        if context.shutdown.is_requested() {
            break;
        }
        if let Some(stream) = KeepAliveStream::open_with(&member, head).await {
            renew_on(stream, &context, &mut oracle).await?;
        }
        oracle.check_acknowledged(now())?;
        tokio::time::sleep(INTERVAL).await;
    }
    Ok(oracle)
}

async fn renew_on(
    mut stream: KeepAliveStream,
    context: &ClientContext,
    oracle: &mut RenewalOracle,
) -> Result<(), Violation> {
    while !context.shutdown.is_requested() {
        let started = now();
        oracle.check_acknowledged(started)?;
        let due = oracle.leases.iter().filter(|(_, refresh)| refresh.acknowledged + oracle.ttl / 3 <= started);
        due.for_each(|(id, _)| stream.send(*id));
        let receive_all = async {
            while let Some((response, refresh)) = stream.receive().await {
                oracle.on_response(response.id, response.ttl, refresh)?;
            }
            Ok(())
        };
        if let Ok(ended) = tokio::time::timeout(INTERVAL, receive_all).await {
            return ended;
        }
    }
    Ok(())
}
