//! The Lease gRPC service.

use detcd_common::status;
use detcd_core::apply::permit::Action;
use detcd_core::ids::LeaseId;
use detcd_core::reply::Reply;
use detcd_io::codec::entry::Field;
use detcd_io::mutants::mutated;
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::lease_server::Lease;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::admission::backend_quota::{BackendQuota, Cost};
use crate::auth::Authorizer;
use crate::context::{ServerContext, respond};
use crate::lease::{Leases, keep_alive};
use crate::peers::forward::LeaseInfo;
use crate::proposals::Proposer;
use crate::request::caller::Caller;
use crate::request::diversion::StreamCall;
use crate::request::memory_limit;
use crate::task;

/// The number of responses that may be queued on a keep-alive stream. Beyond that, its pipeline fills up.
const KEEP_ALIVES_MAX: usize = 128;

/// Implements the Lease service for a member.
pub struct LeaseService<B> {
    member: ServerContext<B>,
}

impl<B: Backend> LeaseService<B> {
    #[must_use]
    pub const fn new(member: ServerContext<B>) -> Self {
        Self { member }
    }

    /// Proposes a request for an authenticated caller. The header has the revision at which the entry was applied,
    /// because clients use a revoke's header as the revision of its deletes.
    async fn apply(
        &self,
        caller: &Caller,
        field: Field,
        message: &impl prost::Message,
    ) -> Result<(Option<pb::ResponseHeader>, Reply), Status> {
        let _permit = Authorizer::new(&self.member).permit(caller, Action::Authenticated).await?;
        let applied = Proposer::new(&self.member).propose(caller, field, message).await?;
        let reply = applied.reply.map_err(|reason| status::status(status::rejected(reason)))?;
        if mutated!(LeaseHeaderCurrent) {
            return Ok((self.header(), reply));
        }
        Ok((Some(self.member.header(applied.revision)), reply))
    }

    /// Grants a lease on behalf of `caller`.
    pub(super) async fn grant(
        &self,
        caller: &Caller,
        mut request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Status> {
        BackendQuota::new(&self.member).check_quota(Cost::LEASE).await?;
        memory_limit::check_growth()?;
        if request.id == 0 {
            request.id = self.generate_lease_id();
        }
        let (header, reply) = self.apply(caller, Field::LeaseGrant, &request).await?;
        let Reply::LeaseGrant(granted) = reply else { unreachable!("expected a LeaseGrant reply, got {reply:?}") };
        BackendQuota::new(&self.member).recheck_quota(Cost::LEASE).await?;
        Ok(pb::LeaseGrantResponse { header, id: granted.id.0, ttl: granted.ttl, error: String::new() })
    }

    /// A header with the current revision, for requests that do not go through the Raft log.
    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(self.member.header(self.member.store().current()))
    }

    /// Generates a positive lease ID from the request ID generator, for a grant that specifies none.
    fn generate_lease_id(&self) -> i64 {
        loop {
            let id = (self.member.driver().ticket().0 & (u64::MAX >> 1)).cast_signed();
            if id != 0 {
                return id;
            }
        }
    }
}

#[tonic::async_trait]
impl<B: Backend> Lease for LeaseService<B> {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let caller = self.member.admit(&request).await?;
        respond(self.grant(&caller, request.into_inner()).await?)
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let caller = self.member.admit(&request).await?;
        let (header, _) = self.apply(&caller, Field::LeaseRevoke, request.get_ref()).await?;
        respond(pb::LeaseRevokeResponse { header })
    }

    type LeaseKeepAliveStream = ReceiverStream<Result<pb::LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let call = StreamCall::of(&request);
        if self.member.driver().state().leader().is_none() {
            self.member.diverter().admit_keep_alive(&call)?;
        }
        let caller = self.member.check_metadata(&request)?;
        let (responses, stream) = mpsc::channel(KEEP_ALIVES_MAX);
        let member = self.member.clone();
        let requests = request.into_inner();
        task::spawn(async move {
            if let Err(status) =
                member.until_shutdown(keep_alive::serve(&member, &caller, &call, requests, &responses)).await
            {
                // The client may have disconnected.
                let _ = responses.send(Err(status)).await;
            }
        });
        respond(ReceiverStream::new(stream))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let caller = self.member.admit(&request).await?;
        let pb::LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let lease = Leases::new(&self.member).lease_time_to_live(&caller, LeaseId(id), keys).await?;
        let response = pb::LeaseTimeToLiveResponse { header: self.header(), id, ..Default::default() };
        let response = match lease {
            None => pb::LeaseTimeToLiveResponse { ttl: -1, ..response },
            Some(LeaseInfo { remaining_ttl, ttl, keys }) => {
                pb::LeaseTimeToLiveResponse { ttl: remaining_ttl, granted_ttl: ttl, keys, ..response }
            }
        };
        self.member.reply_budget().respond(response).await
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let caller = self.member.check_metadata(&request)?;
        let leases = Leases::new(&self.member)
            .list_leases(&caller)
            .await?
            .into_iter()
            .map(|id| pb::LeaseStatus { id: id.0 })
            .collect();
        self.member.reply_budget().respond(pb::LeaseLeasesResponse { header: self.header(), leases }).await
    }
}
