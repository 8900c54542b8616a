//! The Election gRPC service. The leader is the owner of the election's name, and its key holds the proclaimed value.

use bytes::Bytes;
use detcd_common::status::Refused;
use detcd_core::apply::EventKind;
use detcd_core::mvcc::KeyValue;
use detcd_core::watch::Filter;
use detcd_io::store::backend::Backend;
use detcd_proto::v3electionpb::election_server::Election;
use detcd_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::ownership::{AcquireRequest, ContenderKey, Owners, to_service_error};
use super::ownership_requests::{oldest_key_request, prefix, prefix_end, watch_request};
use crate::auth::Authorizer;
use crate::context::{ServerContext, respond};
use crate::request::caller::Caller;
use crate::respond::encoded::key_value;
use crate::task;
use crate::watch::local::watch;

/// Implements the Election service for a member.
pub struct ElectionService<B> {
    owners: Owners<B>,
}

impl<B: Backend> ElectionService<B> {
    #[must_use]
    pub fn new(member: ServerContext<B>) -> Self {
        Self { owners: Owners::new(member) }
    }
}

#[tonic::async_trait]
impl<B: Backend> Election for ElectionService<B> {
    async fn campaign(&self, request: Request<CampaignRequest>) -> Result<Response<CampaignResponse>, Status> {
        let caller = self.owners.member.admit(&request).await?;
        let CampaignRequest { name, lease, value } = request.into_inner();
        let claim = AcquireRequest { name: name.clone(), lease, value: Some(value) };
        let ownership = self.owners.acquire(caller, claim).await.map_err(to_service_error)?;
        let ownership = ownership.ok_or(Refused::ElectionNotLeader)?;
        let ContenderKey { key, lease, create_revision } = ownership.contender;
        // As in etcd, the header is that of the transaction that created the candidate's key.
        respond(CampaignResponse {
            header: ownership.enqueue_header,
            leader: Some(LeaderKey { name, key, rev: create_revision, lease }),
        })
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Result<Response<ProclaimResponse>, Status> {
        let caller = self.owners.member.admit(&request).await?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let LeaderKey { key, rev, lease, .. } = leader.ok_or(Refused::NoLeaderKey)?;
        let lease = self.owners.lease_or_grant(&caller, lease).await.map_err(to_service_error)?;
        let own = ContenderKey { key, lease, create_revision: rev };
        let header = self.owners.proclaim(&caller, own, value).await.map_err(to_service_error)?;
        respond(ProclaimResponse { header: Some(header.ok_or(Refused::ElectionNotLeader)?) })
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let caller = self.owners.member.admit(&request).await?;
        let (leader, revision) = self
            .owners
            .first_key(&caller, oldest_key_request(&request.into_inner().name))
            .await
            .map_err(to_service_error)?;
        let leader = leader.ok_or(Refused::ElectionNoLeader)?;
        respond(leader_response(&self.owners.member, leader, revision))
    }

    type ObserveStream = ReceiverStream<Result<LeaderResponse, Status>>;

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let caller = self.owners.member.check_metadata(&request)?;
        let requires_leader = self.owners.member.requires_leader(request.metadata());
        let (sender, stream) = mpsc::channel(1);
        let owners = self.owners.clone();
        task::spawn(async move {
            let caller = Authorizer::new(&owners.member).resolve_user(&caller).await;
            let member = owners.member.clone();
            let observer = Observer { owners, caller, requires_leader, sender: sender.clone(), sent_revision: 0 };
            let result = tokio::select! {
                biased;
                () = sender.closed() => return,
                result = member.until_shutdown(observer.observe(request.into_inner())) => result,
            };
            if let Err(status) = result {
                // The client may have disconnected.
                let _ = sender.send(Err(status)).await;
            }
        });
        respond(ReceiverStream::new(stream))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let caller = self.owners.member.admit(&request).await?;
        let LeaderKey { key, rev, .. } = request.into_inner().leader.ok_or(Refused::NoLeaderKey)?;
        let header = self.owners.resign(&caller, key, rev).await.map_err(to_service_error)?;
        respond(ResignResponse { header })
    }
}

fn leader_response<B: Backend>(member: &ServerContext<B>, leader: KeyValue, revision: i64) -> LeaderResponse {
    LeaderResponse { header: Some(member.header(revision)), kv: Some(key_value(leader)) }
}

/// An Observe stream, which reports each leader and each value that it proclaims.
struct Observer<B> {
    owners: Owners<B>,
    caller: Caller,
    requires_leader: bool,
    sender: mpsc::Sender<Result<LeaderResponse, Status>>,
    /// The mod revision of the last key-value that was sent.
    sent_revision: i64,
}

impl<B: Backend> Observer<B> {
    /// Runs until the client disconnects.
    async fn observe(mut self, LeaderRequest { name }: LeaderRequest) -> Result<(), Status> {
        loop {
            let (leader, revision) = match self.owners.first_key(&self.caller, oldest_key_request(&name)).await? {
                (Some(leader), revision) => (leader, revision),
                (None, revision) => match self.wait_for_candidate(&name, revision).await? {
                    Some(candidate) => {
                        let revision = candidate.modified;
                        (candidate, revision)
                    }
                    None => continue,
                },
            };
            let key = leader.key.clone();
            // After a compaction, this leader may already have been sent.
            if self.sent_revision < leader.modified && !self.send_leader(leader, revision).await {
                return Ok(());
            }
            if !self.follow_leader(key, revision).await? {
                return Ok(());
            }
        }
    }

    /// Waits for the first candidate after a revision that had none. Returns `None` if that history was compacted.
    async fn wait_for_candidate(&self, name: &Bytes, revision: i64) -> Result<Option<KeyValue>, Status> {
        let puts = Filter { no_put: false, no_delete: true };
        let create = watch_request(prefix(name), prefix_end(name), revision + 1, puts);
        let mut watcher = watch(&self.owners.member, &self.caller, create, self.requires_leader).await?;
        Ok(watcher.next().await?.and_then(|(_, events)| events.first().map(|change| change.kv.clone())))
    }

    /// Sends a leader's proclamations until its key is deleted. Returns whether the client is still connected.
    async fn follow_leader(&mut self, key: Bytes, revision: i64) -> Result<bool, Status> {
        let create = watch_request(key, Bytes::new(), revision + 1, Filter::default());
        let member = self.owners.member.clone();
        let mut watcher = watch(&member, &self.caller, create, self.requires_leader).await?;
        while let Some((revision, events)) = watcher.next().await? {
            for change in events {
                if change.kind == EventKind::Delete {
                    return Ok(true);
                }
                if !self.send_leader(change.kv, revision).await {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    async fn send_leader(&mut self, leader: KeyValue, revision: i64) -> bool {
        self.sent_revision = leader.modified;
        self.sender.send(Ok(leader_response(&self.owners.member, leader, revision))).await.is_ok()
    }
}
