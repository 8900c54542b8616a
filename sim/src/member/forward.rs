//! Simulates the non-Raft calls between members, which the binary makes over HTTP. The request or the response may be
//! lost or delayed.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::backup::status::PeerReport;
use detcd_core::health;
use detcd_core::ids::{Index, LeaseId, MemberId};
use detcd_core::membership;
use detcd_io::store::metadata_digest::MetadataDigest;
use detcd_io::wal::Metadata;
use detcd_proto::etcdserverpb as pb;
use detcd_services::auth::Authorizer;
use detcd_services::cluster::membership::Members;
use detcd_services::cluster::publish::CLUSTER_VERSION;
use detcd_services::context::ServerContext;
use detcd_services::corruption::continuous::history_digest;
use detcd_services::corruption::repair_source;
use detcd_services::grpc::maintenance::MaintenanceService;
use detcd_services::lease::Leases;
use detcd_services::peers::forward::{
    ForwardError, ForwardFuture, LeaseInfo, MemberClient, PeerDigest, PeerHash, Versions,
};
use detcd_services::peers::promotions::PromoteError;
use detcd_services::peers::renewals::{Lane, Ttls};
use detcd_services::request::caller::{Administrator, Caller};
use tonic::Status;

use super::backup::SimBucket;
use super::net::Net;
use crate::machine::store::SimBackend;

/// Timeout of one call, including both directions.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// One member's client for calls to other members.
pub struct SimForward {
    net: Net,
    slot: usize,
    /// Has the members' wall clocks.
    bucket: Option<SimBucket>,
}

impl SimForward {
    /// Creates the client for the member at `slot`.
    #[must_use]
    pub const fn new(net: Net, slot: usize, bucket: Option<SimBucket>) -> Self {
        Self { net, slot, bucket }
    }

    fn call<T, F>(
        &self,
        urls: &[String],
        handler: impl FnOnce(ServerContext<SimBackend>) -> F + Send + 'static,
    ) -> ForwardFuture<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let net = self.net.clone();
        let from = self.slot;
        let Some(to) = urls.iter().find_map(|url| net.slot_of(url)) else {
            return Box::pin(std::future::ready(Err(ForwardError::Retry)));
        };
        Box::pin(async move {
            let round_trip = async {
                net.transmit(from, to).await?;
                let (member, node) = net.server_at(to)?;
                // The handler runs on the target's node, so it pauses or dies with that node.
                let result = node.spawn(handler(member)).await.ok()?;
                net.transmit(to, from).await?;
                result.ok()
            };
            tokio::time::timeout(CALL_TIMEOUT, round_trip).await.ok().flatten().ok_or(ForwardError::Retry)
        })
    }
}

impl MemberClient for SimForward {
    fn renew_lease(&self, urls: Vec<String>, id: LeaseId) -> ForwardFuture<Option<i64>> {
        self.call(&urls, move |member| async move {
            let ttl = Leases::new(&member).renew_lease_locally(id).await?;
            Ok((ttl > 0).then_some(ttl))
        })
    }

    fn renew_leases(&self, urls: Vec<String>, ids: Vec<LeaseId>, lane: Lane) -> ForwardFuture<Option<Ttls>> {
        self.call(
            &urls,
            move |member| async move { Leases::new(&member).renew_batch_locally(&ids, lane).await.map(Some) },
        )
    }

    fn lease_time_to_live(&self, urls: Vec<String>, id: LeaseId, wants_keys: bool) -> ForwardFuture<Option<LeaseInfo>> {
        self.call(
            &urls,
            move |member| async move { Leases::new(&member).lease_time_to_live_locally(id, wants_keys).await },
        )
    }

    fn clears_checkpoints(&self, urls: Vec<String>) -> ForwardFuture<bool> {
        self.call(&urls, |_| std::future::ready(Ok(true)))
    }

    fn is_defragmenting(&self, urls: Vec<String>) -> ForwardFuture<bool> {
        self.call(&urls, |member| async move { Ok(member.maintenance().is_defragmenting()) })
    }

    fn learner_limit(&self, urls: Vec<String>) -> ForwardFuture<Option<usize>> {
        self.call(&urls, |member| async move { Ok(Some(member.store().membership().learners_max())) })
    }

    fn health(&self, urls: Vec<String>, padding: usize) -> ForwardFuture<health::Response> {
        let slot = urls.iter().find_map(|url| self.net.slot_of(url));
        let is_dropped = slot.is_some_and(|slot| self.net.drops((self.slot, slot), padding));
        if slot.is_some_and(|slot| self.net.refuses(self.slot, slot)) {
            return Box::pin(std::future::ready(Ok(health::Response::Down)));
        }
        let report =
            self.call(&urls, |member| async move { Ok(detcd_services::cluster::health::report(&member).await) });
        Box::pin(async move {
            let (Ok(report), false) = (report.await, is_dropped) else {
                // A lost packet shows only as a timeout.
                tokio::time::sleep(CALL_TIMEOUT).await;
                return Err(ForwardError::Retry);
            };
            Ok(health::Response::Report(report))
        })
    }

    fn backup_status(&self, urls: Vec<String>) -> ForwardFuture<Option<PeerReport>> {
        let (bucket, slot) = (self.bucket.clone(), urls.iter().find_map(|url| self.net.slot_of(url)));
        self.call(&urls, move |member| {
            let is_old = bucket.as_ref().is_some_and(|bucket| bucket.lock().has_old_peers);
            let millis = bucket.map(|bucket| bucket.lock().clock(slot));
            let numbers = millis.map(|millis| PeerReport::encode(member.backup_status().borrow().as_ref(), millis));
            let report = numbers.as_deref().map(PeerReport::decode);
            std::future::ready(Ok(
                report.map(|report| PeerReport { details: report.details.filter(|_| !is_old), ..report })
            ))
        })
    }

    fn promote(&self, urls: Vec<String>, id: u64, token: Option<String>) -> ForwardFuture<Vec<membership::Member>> {
        let response = self.call(&urls, move |member| async move {
            // As in the binary, only errors about the learner have their own HTTP status. Any other error leads to a
            // retry.
            let caller = Caller::with_token::<pb::MemberPromoteRequest>(token.as_deref().map(str::as_bytes));
            let admin = Authorizer::new(&member).require_admin(caller).await?;
            match Members::new(&member).promote_as_leader(&admin, MemberId(id)).await {
                Ok(members) => Ok(Ok(members)),
                Err(PromoteError::Learner(error)) => Ok(Err(ForwardError::NotPromoted(error))),
                Err(error) => Err(error.into()),
            }
        });
        Box::pin(async { response.await? })
    }

    fn row(&self, urls: Vec<String>, requester: Metadata, key: Bytes) -> ForwardFuture<Option<Bytes>> {
        self.call(&urls, move |member| async move {
            let row = repair_source::requester_urls(&member, requester).and_then(|_| repair_source::row(&member, &key));
            row.map_err(|error| Status::unavailable(format!("{error:?}")))
        })
    }

    fn versions(&self, urls: Vec<String>) -> ForwardFuture<Versions> {
        self.call(&urls, |_| std::future::ready(Ok(Versions { server: CLUSTER_VERSION })))
    }

    fn hash_keys(&self, urls: Vec<String>, _cluster: u64, revision: i64) -> ForwardFuture<PeerHash> {
        self.call(&urls, move |member| async move {
            let response = MaintenanceService::new(member).kv_hash(&Administrator::MEMBER, revision).await?;
            let revision = response.header.map_or(0, |header| header.revision);
            Ok(PeerHash { hash: response.hash, compact_revision: response.compact_revision, revision })
        })
    }

    fn metadata_digest(&self, urls: Vec<String>, _cluster: u64, index: Index) -> ForwardFuture<Option<MetadataDigest>> {
        self.call(&urls, move |member| async move { Ok(member.store().metadata_digest_at(index)) })
    }

    fn history_digest(&self, urls: Vec<String>, _cluster: u64, after: i64, last: i64) -> ForwardFuture<PeerDigest> {
        self.call(&urls, move |member| async move {
            let digest = history_digest(&member, after, last).await;
            digest.map(PeerDigest::Digest).ok_or_else(|| Status::out_of_range("compacted or in the future"))
        })
    }
}
