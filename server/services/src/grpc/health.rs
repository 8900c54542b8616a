//! The standard gRPC health service.
//!
//! The empty service name stands for the whole server. It reports `SERVING`, except during defragmentation with
//! `StopGRPCServiceOnDefrag`.
//!
//! As in etcd, health requests pass the same checks as all others, so a learner rejects them. That correctly keeps load
//! balancers from sending clients to it.

use std::collections::HashMap;

use detcd_common::status::Refused;
use detcd_io::store::backend::Backend;
use detcd_proto::grpc_health_v1::health_check_response::ServingStatus;
use detcd_proto::grpc_health_v1::health_server::Health;
use detcd_proto::grpc_health_v1::{HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::context::{ServerContext, respond};
use crate::task;

/// Implements the health service for a member. It is reachable only while clients are served.
pub struct HealthService<B> {
    member: ServerContext<B>,
}

impl<B: Backend> HealthService<B> {
    #[must_use]
    pub const fn new(member: ServerContext<B>) -> Self {
        Self { member }
    }
}

/// The status for a given number of live not-serving guards.
const fn serving_status(guards: usize) -> ServingStatus {
    if guards == 0 { ServingStatus::Serving } else { ServingStatus::NotServing }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl<B: Backend> Health for HealthService<B> {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        drop(self.member.check_metadata(&request)?);
        if request.get_ref().service.is_empty() {
            return respond(response(serving_status(*self.member.maintenance().not_serving.borrow())));
        }
        Err(Status::not_found("unknown service"))
    }

    async fn list(&self, request: Request<HealthListRequest>) -> Result<Response<HealthListResponse>, Status> {
        drop(self.member.check_metadata(&request)?);
        let status = serving_status(*self.member.maintenance().not_serving.borrow());
        let statuses = HashMap::from([(String::new(), response(status))]);
        respond(HealthListResponse { statuses })
    }

    type WatchStream = ReceiverStream<Result<HealthCheckResponse, Status>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        drop(self.member.check_metadata(&request)?);
        let (updates, stream) = mpsc::channel(1);
        let mut not_serving = self.member.maintenance().not_serving.subscribe();
        let is_known = request.get_ref().service.is_empty();
        let driver = self.member.driver().clone();
        task::spawn(async move {
            let mut last_sent = None;
            loop {
                let current = if is_known {
                    serving_status(*not_serving.borrow_and_update())
                } else {
                    ServingStatus::ServiceUnknown
                };
                if last_sent != Some(current) && updates.send(Ok(response(current))).await.is_err() {
                    return;
                }
                last_sent = Some(current);
                // The stream stays open until the client disconnects or the server shuts down.
                tokio::select! {
                    biased;
                    () = updates.closed() => return,
                    () = driver.shutting_down() => return drop(updates.send(Err(Refused::Stopped.into())).await),
                    Ok(()) = not_serving.changed() => {}
                }
            }
        });
        respond(ReceiverStream::new(stream))
    }
}
