//! Tests that a learner, as in etcd, serves only the requests it can handle locally.

use std::time::{Duration, Instant};

use detcd_proto::grpc_health_v1::health_check_response::ServingStatus;
use detcd_proto::grpc_health_v1::health_client::HealthClient;
use detcd_proto::grpc_health_v1::{HealthCheckRequest, HealthListRequest};
use tonic::Code;

use super::{Cluster, TIMEOUT, promote};

/// A load balancer's health check fails until the member is promoted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_fails_grpc_health_checks_until_promoted() {
    let mut cluster = Cluster::start(1).await;
    let id = cluster.add(0, true).await;
    let mut client = HealthClient::new(cluster.nodes[1].channel.clone());
    let started = Instant::now();
    let check_error = loop {
        match client.check(HealthCheckRequest::default()).await {
            Err(status) if status.code() == Code::Unavailable => assert!(started.elapsed() < TIMEOUT, "{status}"),
            result => break result.unwrap_err(),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    let list_error = client.list(HealthListRequest {}).await.unwrap_err();
    let watch_error = client.watch(HealthCheckRequest::default()).await.unwrap_err();
    for status in [check_error, list_error, watch_error] {
        let actual = (status.code(), status.message());
        assert_eq!(actual, (Code::FailedPrecondition, "etcdserver: rpc not supported for learner"));
    }
    promote(&cluster, 0, id).await;
    cluster.nodes[1].wait_until_serving().await;
    let response = client.check(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(response.status(), ServingStatus::Serving);
}
