//! Tests that a learner, as in etcd, serves only the requests it can handle locally.

use std::time::{Duration, Instant};

use detcd_proto::grpc_health_v1::health_check_response::ServingStatus;
use detcd_proto::grpc_health_v1::health_client::HealthClient;
use detcd_proto::grpc_health_v1::{HealthCheckRequest, HealthListRequest};
use tonic::Code;

use super::{Cluster, PATIENCE, promote};

/// A load balancer's health check fails until the member is promoted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_is_not_healthy_to_grpc() {
    let mut cluster = Cluster::of(1).await;
    let id = cluster.add(0, true).await;
    let mut client = HealthClient::new(cluster.nodes[1].channel.clone());
    let began = Instant::now();
    let refused = loop {
        match client.check(HealthCheckRequest::default()).await {
            Err(refused) if refused.code() == Code::Unavailable => assert!(began.elapsed() < PATIENCE, "{refused}"),
            answered => break answered.unwrap_err(),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    let listed = client.list(HealthListRequest {}).await.unwrap_err();
    let watched = client.watch(HealthCheckRequest::default()).await.unwrap_err();
    for refused in [refused, listed, watched] {
        let said = (refused.code(), refused.message());
        assert_eq!(said, (Code::FailedPrecondition, "etcdserver: rpc not supported for learner"));
    }
    promote(&cluster, 0, id).await;
    cluster.nodes[1].serves().await;
    let checked = client.check(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(checked.status(), ServingStatus::Serving);
}
