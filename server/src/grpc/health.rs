//! The standard gRPC health service: this server as a whole, named by the empty string, serves, unless it steps aside to defragment its store (`StopGRPCServiceOnDefrag`).
//!
//! As in etcd its requests pass the checks that all others do, so a learner answers none of them: whoever asks before it sends clients there is right to stay away.

use std::collections::HashMap;

use detcd_io::store::backend::Backend;
use detcd_proto::grpc_health_v1::health_check_response::ServingStatus;
use detcd_proto::grpc_health_v1::health_server::Health;
use detcd_proto::grpc_health_v1::{HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::context::{ServerContext, respond};
use crate::status::Refused;

/// The service over a member. It is reachable only while clients are served.
pub struct HealthService<B> {
    member: ServerContext<B>,
}

impl<B: Backend> HealthService<B> {
    /// The service over `member`.
    #[must_use]
    pub const fn new(member: ServerContext<B>) -> Self {
        Self { member }
    }
}

/// What it says while there are so many reasons for clients to go elsewhere.
const fn status(reasons: usize) -> ServingStatus {
    if reasons == 0 { ServingStatus::Serving } else { ServingStatus::NotServing }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl<B: Backend> Health for HealthService<B> {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        drop(self.member.check_metadata(&request)?);
        if request.get_ref().service.is_empty() {
            return respond(response(status(*self.member.maintenance().aside.borrow())));
        }
        Err(Status::not_found("unknown service"))
    }

    async fn list(&self, request: Request<HealthListRequest>) -> Result<Response<HealthListResponse>, Status> {
        drop(self.member.check_metadata(&request)?);
        let status = status(*self.member.maintenance().aside.borrow());
        let statuses = HashMap::from([(String::new(), response(status))]);
        respond(HealthListResponse { statuses })
    }

    type WatchStream = ReceiverStream<Result<HealthCheckResponse, Status>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        drop(self.member.check_metadata(&request)?);
        let (updates, stream) = mpsc::channel(1);
        let mut aside = self.member.maintenance().aside.subscribe();
        let is_known = request.get_ref().service.is_empty();
        let driver = self.member.driver().clone();
        tokio::spawn(async move {
            let mut told = None;
            loop {
                let now = if is_known { status(*aside.borrow_and_update()) } else { ServingStatus::ServiceUnknown };
                if told != Some(now) && updates.send(Ok(response(now))).await.is_err() {
                    return;
                }
                told = Some(now);
                // The stream stays open until its client or the server goes.
                tokio::select! {
                    biased;
                    () = updates.closed() => return,
                    () = driver.shutting_down() => return drop(updates.send(Err(Refused::Stopped.into())).await),
                    Ok(()) = aside.changed() => {}
                }
            }
        });
        respond(ReceiverStream::new(stream))
    }
}
