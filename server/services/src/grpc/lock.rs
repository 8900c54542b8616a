//! The Lock gRPC service. The holder of a lock is the owner of its name.

use detcd_common::status::Refused;
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::v3lockpb::lock_server::Lock;
use detcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response, Status};

use super::kv::KvService;
use super::ownership::{AcquireRequest, Owners, to_service_error};
use crate::context::{ServerContext, respond};

/// Implements the Lock service for a member.
pub struct LockService<B> {
    owners: Owners<B>,
}

impl<B: Backend> LockService<B> {
    #[must_use]
    pub fn new(member: ServerContext<B>) -> Self {
        Self { owners: Owners::new(member) }
    }
}

#[tonic::async_trait]
impl<B: Backend> Lock for LockService<B> {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let caller = self.owners.member.admit(&request).await?;
        let LockRequest { name, lease } = request.into_inner();
        let ownership =
            self.owners.acquire(caller, AcquireRequest { name, lease, value: None }).await.map_err(to_service_error)?;
        let ownership = ownership.ok_or(Refused::SessionExpired)?;
        respond(LockResponse { header: ownership.acquire_header, key: ownership.contender.key })
    }

    /// Deletes the given key, regardless of which client holds it. As in etcd, only the caller's permissions restrict
    /// this.
    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let caller = self.owners.member.admit(&request).await?;
        let request = pb::DeleteRangeRequest { key: request.into_inner().key, ..pb::DeleteRangeRequest::default() };
        let result = KvService::new(self.owners.member.clone()).delete_range_as(&caller, request, None).await;
        respond(UnlockResponse { header: result.map_err(to_service_error)?.into_inner().header })
    }
}
