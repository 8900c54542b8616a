//! The Lease gRPC service.

use detcd_common::status;
use detcd_core::apply::permit::Action;
use detcd_core::command::{Command, LeaseRevokeRequest};
use detcd_core::ids::LeaseId;
use detcd_core::reply::Reply;
use detcd_io::codec::entry::{self, Field};
use detcd_io::mutants::mutated;
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::lease_server::Lease;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

use crate::admission::backend_quota::{BackendQuota, Cost};
use crate::audit::{Change, Outcome};
use crate::auth::Authorizer;
use crate::context::{ServerContext, respond};
use crate::lease::{Leases, keep_alive};
use crate::peers::forward::LeaseInfo;
use crate::proposals::Proposer;
use crate::read_index::read_barrier;
use crate::request::caller::Caller;
use crate::request::diversion::StreamCall;
use crate::request::{refusal, timeout};
use crate::task;

/// The number of responses that may be queued on a keep-alive stream. Beyond that, its pipeline fills up.
const KEEP_ALIVES_MAX: usize = 128;
const STALE_LIST: &str = "the list of leases may be stale, because this member could not catch up with a leader";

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
        refusal::check_growth(self.member.driver().memory())?;
        if request.id == 0 {
            request.id = self.generate_lease_id();
        }
        // Apply raises the TTL to each member's own minimum, which follows from its election timeout. A member with a
        // lower minimum than this one would otherwise expire the lease before the TTL in the response.
        request.ttl = request.ttl.max(self.member.store().lease_settings().ttl_min);
        let (header, reply) = self.apply(caller, Field::LeaseGrant, &request).await?;
        let Reply::LeaseGrant(granted) = reply else { unreachable!("expected a LeaseGrant reply, got {reply:?}") };
        BackendQuota::new(&self.member).recheck_quota(Cost::LEASE).await?;
        Ok(pb::LeaseGrantResponse { header, id: granted.id.0, ttl: granted.ttl, error: String::new() })
    }

    /// Rejects a revocation that apply would deny, without proposing it.
    ///
    /// The leader postpones an expiry while a revocation and a new grant of its lease are unapplied. A user could
    /// otherwise keep the lease of another user alive, with a stream of such requests that all fail.
    async fn check_revoke_permission(&self, caller: &Caller, request: &pb::LeaseRevokeRequest) -> Result<(), Status> {
        let authorizer = Authorizer::new(&self.member);
        let command = Command::LeaseRevoke(LeaseRevokeRequest { id: LeaseId(request.id) });
        let _permit = authorizer.permit(caller, Action::Authenticated).await?;
        if authorizer.is_permitted(caller, Action::Apply(&command)).await {
            return Ok(());
        }
        // This member may not have applied a new permission yet.
        read_barrier(&self.member, caller).await?;
        let Err(status) = authorizer.permit(caller, Action::Apply(&command)).await else { return Ok(()) };
        if let Some(log) = self.member.audit_log().get() {
            let info = authorizer.identify(caller).await.unwrap_or_default();
            let payload = entry::encode(self.member.driver().ticket(), info, Field::LeaseRevoke, request);
            log.begin(caller, Change::Entry(payload)).finish(Outcome::Failed(status.message()));
        }
        Err(status)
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
        if self.member.store().is_auth_enabled() {
            Box::pin(self.check_revoke_permission(&caller, request.get_ref())).await?;
        }
        let (header, _) = self.apply(&caller, Field::LeaseRevoke, request.get_ref()).await?;
        respond(pb::LeaseRevokeResponse { header })
    }

    type LeaseKeepAliveStream = ReceiverStream<Result<pb::LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let call = StreamCall::of(&request);
        let lacks_leader = self.member.driver().state().leader().is_none();
        if lacks_leader {
            self.member.diverter().admit_keep_alive(&call)?;
        }
        let caller = if lacks_leader && !self.member.is_learner() && self.member.diverter().spares_no_leader(&call) {
            Caller::from_request(&request)
        } else {
            self.member.check_metadata(&request)?
        };
        let (responses, stream) = mpsc::channel(KEEP_ALIVES_MAX);
        let member = self.member.clone();
        task::spawn(async move {
            if let Err(status) =
                member.until_shutdown(keep_alive::serve(&member, &caller, &call, request, &responses)).await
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
        let is_current = Leases::new(&self.member).try_catch_up(timeout::of(request.metadata().as_ref())).await;
        let leases = Leases::new(&self.member)
            .list_leases(&caller)
            .await?
            .into_iter()
            .map(|id| pb::LeaseStatus { id: id.0 })
            .collect();
        let mut response =
            self.member.reply_budget().respond(pb::LeaseLeasesResponse { header: self.header(), leases }).await?;
        if !is_current {
            response.metadata_mut().insert(status::WARNING_KEY, MetadataValue::from_static(STALE_LIST));
        }
        Ok(response)
    }
}
