//! The Cluster gRPC service.

use detcd_core::apply::permit::Action;
use detcd_core::ids::MemberId;
use detcd_core::membership;
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::cluster_server::Cluster;
use tonic::{Request, Response, Status};

use crate::auth::Authorizer;
use crate::cluster::membership::Members;
use crate::context::{ServerContext, respond};
use crate::read_index::read_barrier;

/// Implements the Cluster service for a member.
pub struct ClusterService<B> {
    member: ServerContext<B>,
}

impl<B: Backend> ClusterService<B> {
    #[must_use]
    pub const fn new(member: ServerContext<B>) -> Self {
        Self { member }
    }

    /// etcd omits the revision from this service's response headers.
    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(self.member.header(0))
    }
}

/// Converts a member to its protobuf form.
#[must_use]
pub fn encode_member(member: &membership::Member) -> pb::Member {
    pb::Member {
        id: member.id.0,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}

#[tonic::async_trait]
impl<B: Backend> Cluster for ClusterService<B> {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        if request.get_ref().linearizable {
            self.member.diverter().admit(&request).await?;
        }
        let caller = self.member.check_metadata(&request)?;
        if request.get_ref().linearizable {
            read_barrier(&self.member, &caller).await?;
        }
        let _permit = Authorizer::new(&self.member).permit(&caller, Action::Authenticated).await?;
        let members = self.member.store().membership().iter().map(encode_member).collect();
        respond(pb::MemberListResponse { header: self.header(), members })
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let caller = self.member.admit(&request).await?;
        let pb::MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        let (added, members) = Members::new(&self.member).add_member(caller, &peer_ur_ls, is_learner).await?;
        let members = members.iter().map(encode_member).collect();
        respond(pb::MemberAddResponse { header: self.header(), member: Some(encode_member(&added)), members })
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let caller = self.member.admit(&request).await?;
        let admin = Authorizer::new(&self.member).precheck_admin(caller).await?;
        let members = Members::new(&self.member).remove_member(&admin, MemberId(request.get_ref().id)).await?;
        respond(pb::MemberRemoveResponse {
            header: self.header(),
            members: members.iter().map(encode_member).collect(),
        })
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let caller = self.member.admit(&request).await?;
        let admin = Authorizer::new(&self.member).precheck_admin(caller).await?;
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let members = Members::new(&self.member).update_member(&admin, MemberId(id), &peer_ur_ls).await?;
        respond(pb::MemberUpdateResponse {
            header: self.header(),
            members: members.iter().map(encode_member).collect(),
        })
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let caller = self.member.admit(&request).await?;
        let admin = Authorizer::new(&self.member).precheck_admin(caller).await?;
        let members = Members::new(&self.member).promote_member(&admin, MemberId(request.get_ref().id)).await?;
        respond(pb::MemberPromoteResponse {
            header: self.header(),
            members: members.iter().map(encode_member).collect(),
        })
    }
}
