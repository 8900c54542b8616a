//! The Election gRPC service. The leader is the owner of the election's name, and its key holds the proclaimed value.

use bytes::Bytes;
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

use super::ownership::{OwnKey, Owners, Wish, changes, oldest, passed_on, prefix, prefix_end};
use crate::auth::Caller;
use crate::context::{ServerContext, respond};
use crate::respond::reply::key_value;
use crate::status::Refused;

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
        let caller = self.owners.member.check_metadata(&request)?;
        let CampaignRequest { name, lease, value } = request.into_inner();
        let wish = Wish { name: name.clone(), lease, value: Some(value) };
        let owned = self.owners.acquire(caller, wish).await.map_err(passed_on)?;
        let owned = owned.ok_or(Refused::ElectionNotLeader)?;
        let OwnKey { key, lease, created } = owned.own;
        // As in etcd, the header is that of the transaction that created the candidate's key.
        respond(CampaignResponse { header: owned.entered, leader: Some(LeaderKey { name, key, rev: created, lease }) })
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Result<Response<ProclaimResponse>, Status> {
        let caller = self.owners.member.check_metadata(&request)?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let LeaderKey { key, rev, lease, .. } = leader.ok_or(Refused::NoLeaderKey)?;
        let lease = self.owners.lease(&caller, lease).await.map_err(passed_on)?;
        let own = OwnKey { key, lease, created: rev };
        let header = self.owners.proclaim(&caller, own, value).await.map_err(passed_on)?;
        respond(ProclaimResponse { header: Some(header.ok_or(Refused::ElectionNotLeader)?) })
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let caller = self.owners.member.check_metadata(&request)?;
        let (leader, revision) =
            self.owners.first(&caller, oldest(&request.into_inner().name)).await.map_err(passed_on)?;
        let leader = leader.ok_or(Refused::ElectionNoLeader)?;
        respond(told(&self.owners.member, leader, revision))
    }

    type ObserveStream = ReceiverStream<Result<LeaderResponse, Status>>;

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let caller = self.owners.member.check_metadata(&request)?;
        let wants_leader = self.owners.member.wants_leader(request.metadata());
        let (leaders, stream) = mpsc::channel(1);
        let owners = self.owners.clone();
        tokio::spawn(async move {
            let caller = owners.member.by_name(&caller).await;
            let member = owners.member.clone();
            let observer = Observer { owners, caller, wants_leader, leaders: leaders.clone(), told: 0 };
            let observed = tokio::select! {
                biased;
                () = leaders.closed() => return,
                observed = member.until_shutdown(observer.observe(request.into_inner())) => observed,
            };
            if let Err(status) = observed {
                // The client may have disconnected.
                let _ = leaders.send(Err(status)).await;
            }
        });
        respond(ReceiverStream::new(stream))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let caller = self.owners.member.check_metadata(&request)?;
        let LeaderKey { key, rev, .. } = request.into_inner().leader.ok_or(Refused::NoLeaderKey)?;
        let header = self.owners.resign(&caller, key, rev).await.map_err(passed_on)?;
        respond(ResignResponse { header })
    }
}

fn told<B: Backend>(member: &ServerContext<B>, leader: KeyValue, revision: i64) -> LeaderResponse {
    LeaderResponse { header: Some(member.header(revision)), kv: Some(key_value(leader)) }
}

/// An Observe stream, which reports each leader and each value that it proclaims.
struct Observer<B> {
    owners: Owners<B>,
    caller: Caller,
    wants_leader: bool,
    leaders: mpsc::Sender<Result<LeaderResponse, Status>>,
    /// The mod revision of the last key-value that was sent.
    told: i64,
}

impl<B: Backend> Observer<B> {
    /// Runs until the client disconnects.
    async fn observe(mut self, LeaderRequest { name }: LeaderRequest) -> Result<(), Status> {
        loop {
            let (leader, revision) = match self.owners.first(&self.caller, oldest(&name)).await? {
                (Some(leader), revision) => (leader, revision),
                (None, revision) => match self.candidate(&name, revision).await? {
                    Some(candidate) => {
                        let revision = candidate.modified;
                        (candidate, revision)
                    }
                    None => continue,
                },
            };
            let key = leader.key.clone();
            // After a compaction, this leader may already have been sent.
            if self.told < leader.modified && !self.tell(leader, revision).await {
                return Ok(());
            }
            if !self.follow(key, revision).await? {
                return Ok(());
            }
        }
    }

    /// Waits for the first candidate after a revision that had none. Returns `None` if that history was compacted.
    async fn candidate(&self, name: &Bytes, revision: i64) -> Result<Option<KeyValue>, Status> {
        let puts = Filter { no_put: false, no_delete: true };
        let create = changes(prefix(name), prefix_end(name), revision + 1, puts);
        let mut watcher = self.owners.member.watch(&self.caller, create, self.wants_leader).await?;
        Ok(watcher.next().await?.and_then(|(_, events)| events.first().map(|change| change.kv.clone())))
    }

    /// Sends a leader's proclamations until its key is deleted. Returns whether the client is still connected.
    async fn follow(&mut self, key: Bytes, revision: i64) -> Result<bool, Status> {
        let create = changes(key, Bytes::new(), revision + 1, Filter::default());
        let member = self.owners.member.clone();
        let mut watcher = member.watch(&self.caller, create, self.wants_leader).await?;
        while let Some((revision, events)) = watcher.next().await? {
            for change in events {
                if change.kind == EventKind::Delete {
                    return Ok(true);
                }
                if !self.tell(change.kv, revision).await {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    async fn tell(&mut self, leader: KeyValue, revision: i64) -> bool {
        self.told = leader.modified;
        self.leaders.send(Ok(told(&self.owners.member, leader, revision))).await.is_ok()
    }
}
