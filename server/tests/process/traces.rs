//! Spans that the real binary exports to a collector.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use detcd_proto::otlp;
use detcd_proto::otlp::trace_service_server::{TraceService, TraceServiceServer};
use tonic::{Request, Response, Status};

use crate::member::{TestDir, free_port};

#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<otlp::Span>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(&self, request: Request<otlp::ExportRequest>) -> Result<Response<otlp::ExportResponse>, Status> {
        let mut resource_spans = request.into_inner().resource_spans.remove(0);
        let names = resource_spans.resource.unwrap().attributes.into_iter().filter_map(|pair| pair.value?.string_value);
        assert_eq!(Vec::from_iter(names), ["etcd", "m7"]);
        self.0.lock().unwrap().append(&mut resource_spans.scope_spans[0].spans);
        Ok(Response::new(otlp::ExportResponse::default()))
    }
}

fn put(trace: &str, flags: &str) -> Request<pb::PutRequest> {
    let mut request = Request::new(pb::PutRequest { key: "a".into(), ..Default::default() });
    let parent = format!("00-{}-{}-{flags}", trace.repeat(16), "07".repeat(8));
    request.metadata_mut().insert("traceparent", parent.parse().unwrap());
    request
}

#[tokio::test]
async fn sampled_spans_with_phases_reach_a_collector_started_late() {
    // An all-zero trace ID is invalid, so the sampling rate decides.
    for (rate, expected) in [("0", 1), ("1000000", 2)] {
        let (directory, address) = (tempfile::tempdir().unwrap(), format!("127.0.0.1:{}", free_port()));
        let mut test_dir = TestDir::new(directory.path())
            .with_args(&["--enable-distributed-tracing", "--distributed-tracing-instance-id=m7"]);
        test_dir.add_args(&["--distributed-tracing-address", &address, "--distributed-tracing-sampling-rate", rate]);
        let (_member, mut kv) = test_dir.start().await;
        kv.put(put("09", "01")).await.unwrap();
        test_dir.wait_for_log("failed to export trace spans").await;

        let collector = Collector::default();
        let incoming = tonic::transport::server::TcpIncoming::bind(address.parse().unwrap()).unwrap();
        tokio::spawn(
            tonic::transport::Server::builder()
                .serve_with_incoming(TraceServiceServer::new(collector.clone()), incoming),
        );
        for (trace, flags) in [("01", "00"), ("00", "01"), ("03", "01")] {
            kv.put(put(trace, flags)).await.unwrap();
        }
        let arrived = async {
            while !collector.0.lock().unwrap().iter().any(|span| span.trace_id[..] == [3; 16]) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), arrived).await.unwrap();
        let spans = collector.0.lock().unwrap();
        let puts = Vec::from_iter(
            spans.iter().filter(|span| span.name == "etcdserverpb.KV/Put" && span.trace_id[..] != [9; 16]),
        );
        assert_eq!(puts.len(), expected, "{puts:?}");
        let request_span = puts[expected - 1];
        assert_eq!(request_span.parent_span_id[..], [7; 8]);
        let sync =
            spans.iter().find(|span| span.parent_span_id == request_span.span_id && span.name == "log sync").unwrap();
        assert!(
            [
                request_span.start_time_unix_nano,
                sync.start_time_unix_nano,
                sync.end_time_unix_nano,
                request_span.end_time_unix_nano
            ]
            .is_sorted()
        );
    }
}
