//! Simulates the non-Raft calls between members, which the binary makes over HTTP. The request or the response may be
//! lost or delayed.

use std::future::Future;
use std::time::Duration;

use detcd_core::ids::{LeaseId, MemberId};
use detcd_core::membership;
use detcd_proto::etcdserverpb as pb;
use detcd_server::auth::{Administrator, Caller};
use detcd_server::cluster::forward::{Asking, ForwardError, HashTold, MemberClient, Versions};
use detcd_server::cluster::promotions::PromoteError;
use detcd_server::cluster::publish::CLUSTER_VERSION;
use detcd_server::context::ServerContext;
use detcd_server::grpc::maintenance::MaintenanceService;
use detcd_server::lease::LeaseSeen;
use tonic::Status;

use super::net::Net;
use crate::store::SimBackend;

/// Timeout of one call, including both directions.
const PATIENCE: Duration = Duration::from_secs(2);

/// One member's client for calls to other members.
pub struct SimForward {
    net: Net,
    place: usize,
}

impl SimForward {
    /// Creates the client for the member at `place`.
    #[must_use]
    pub const fn new(net: Net, place: usize) -> Self {
        Self { net, place }
    }

    fn call<T, F>(
        &self,
        urls: &[String],
        work: impl FnOnce(ServerContext<SimBackend>) -> F + Send + 'static,
    ) -> Asking<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let (net, own) = (self.net.clone(), self.place);
        let Some(other) = urls.iter().find_map(|url| net.place_of(url)) else {
            return Box::pin(std::future::ready(Err(ForwardError::Again)));
        };
        Box::pin(async move {
            let calling = async {
                net.cross(own, other).await?;
                let (member, node) = net.housed(other)?;
                // The handler runs on the target's node, so it pauses or dies with that node.
                let answered = node.spawn(work(member)).await.ok()?;
                net.cross(other, own).await?;
                answered.ok()
            };
            tokio::time::timeout(PATIENCE, calling).await.ok().flatten().ok_or(ForwardError::Again)
        })
    }
}

impl MemberClient for SimForward {
    fn renew_lease(&self, urls: Vec<String>, id: LeaseId) -> Asking<Option<i64>> {
        self.call(&urls, move |member| async move {
            let ttl = member.renew_lease_here(id).await?;
            Ok((ttl > 0).then_some(ttl))
        })
    }

    fn look_at_lease(&self, urls: Vec<String>, id: LeaseId, wants_keys: bool) -> Asking<Option<LeaseSeen>> {
        self.call(&urls, move |member| async move { member.look_at_lease_here(id, wants_keys).await })
    }

    fn clears_checkpoints(&self, urls: Vec<String>) -> Asking<bool> {
        self.call(&urls, |_| std::future::ready(Ok(true)))
    }

    fn promote(&self, urls: Vec<String>, id: u64, token: Option<String>) -> Asking<Vec<membership::Member>> {
        let asking = self.call(&urls, move |member| async move {
            // As in the binary, only errors about the learner have their own HTTP status. Any other error leads to a
            // retry.
            let caller = Caller::with_token::<pb::MemberPromoteRequest>(token.as_deref().map(str::as_bytes));
            let by = member.administrator(caller).await?;
            match member.promote_as_leader(&by, MemberId(id)).await {
                Ok(members) => Ok(Ok(members)),
                Err(PromoteError::Learner(why)) => Ok(Err(ForwardError::NotPromoted(why))),
                Err(why) => Err(why.into()),
            }
        });
        Box::pin(async { asking.await? })
    }

    fn versions(&self, urls: Vec<String>) -> Asking<Versions> {
        self.call(&urls, |_| std::future::ready(Ok(Versions { server: CLUSTER_VERSION })))
    }

    fn hash_keys(&self, urls: Vec<String>, _cluster: u64, revision: i64) -> Asking<HashTold> {
        self.call(&urls, move |member| async move {
            let told = MaintenanceService::new(member).hash_of_keys(&Administrator::MEMBER, revision).await?;
            let current = told.header.map_or(0, |header| header.revision);
            Ok(HashTold { hash: told.hash, compacted: told.compact_revision, current })
        })
    }
}
