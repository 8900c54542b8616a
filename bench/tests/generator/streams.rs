//! Tests the generator's streams against a mock server that can misbehave: missing, cancelled or altered responses must
//! be detected.

use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use detcd_bench::load::background_load::{BackgroundLoad, BackgroundRunner};
use detcd_bench::load::watchers::{WatchTarget, WatcherPlan, WatcherPool};
use detcd_bench::load::{LoadError, leases, timestamp};
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::lease_server::{Lease, LeaseServer};
use detcd_proto::etcdserverpb::watch_server::{Watch, WatchServer};
use detcd_proto::mvccpb::{Event, KeyValue};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

type WatchSender = mpsc::Sender<Result<pb::WatchResponse, Status>>;

/// A mock Watch service that confirms every watcher and keeps a sender for its responses.
#[derive(Clone, Default)]
struct MockWatch {
    senders: Arc<Mutex<Vec<WatchSender>>>,
}

impl MockWatch {
    fn senders(&self) -> Vec<WatchSender> {
        self.senders.lock().expect("no panic").clone()
    }
}

#[tonic::async_trait]
impl Watch for MockWatch {
    type WatchStream = ReceiverStream<Result<pb::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (sender, receiver) = mpsc::channel(1_000);
        let (senders, mut requests) = (Arc::clone(&self.senders), request.into_inner());
        tokio::spawn(async move {
            while let Ok(Some(_)) = requests.message().await {
                let created = pb::WatchResponse { created: true, ..pb::WatchResponse::default() };
                sender.send(Ok(created)).await.expect("stream is open");
                senders.lock().expect("no panic").push(sender.clone());
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

/// A mock Lease service that grants every request, and renews with a fixed TTL.
#[derive(Clone)]
struct MockLease {
    ttl: i64,
}

#[tonic::async_trait]
impl Lease for MockLease {
    type LeaseKeepAliveStream = ReceiverStream<Result<pb::LeaseKeepAliveResponse, Status>>;

    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let pb::LeaseGrantRequest { ttl, id } = request.into_inner();
        Ok(Response::new(pb::LeaseGrantResponse { ttl, id, ..pb::LeaseGrantResponse::default() }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (sender, receiver) = mpsc::channel(10);
        let (ttl, mut requests) = (self.ttl, request.into_inner());
        tokio::spawn(async move {
            while let Ok(Some(pb::LeaseKeepAliveRequest { id })) = requests.message().await {
                let response = pb::LeaseKeepAliveResponse { id, ttl, ..pb::LeaseKeepAliveResponse::default() };
                if sender.send(Ok(response)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn lease_revoke(
        &self,
        _: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn lease_time_to_live(
        &self,
        _: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        Err(Status::unimplemented("not needed"))
    }

    async fn lease_leases(
        &self,
        _: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let leases = vec![pb::LeaseStatus { id: 1 }, pb::LeaseStatus { id: 2 }];
        Ok(Response::new(pb::LeaseLeasesResponse { leases, ..pb::LeaseLeasesResponse::default() }))
    }
}

struct TestServer {
    address: SocketAddr,
    watchers: MockWatch,
    service: AbortHandle,
}

impl TestServer {
    async fn start(ttl: i64) -> Self {
        let address = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a free port");
        let watchers = MockWatch::default();
        let router = tonic::transport::Server::builder()
            .add_service(WatchServer::new(watchers.clone()))
            .add_service(LeaseServer::new(MockLease { ttl }));
        let service = tokio::spawn(router.serve(address)).abort_handle();
        for _ in 0..500 {
            if tokio::net::TcpStream::connect(address).await.is_ok() {
                return Self { address, watchers, service };
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the server did not start listening");
    }

    async fn watcher_pool(&self, target: WatchTarget) -> WatcherPool {
        let plan = WatcherPlan { server: self.address, connections: 2, streams: 3, watchers: 7, target };
        WatcherPool::start(plan).await.expect("all watchers are confirmed")
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.service.abort();
    }
}

fn events(count: usize) -> pb::WatchResponse {
    let kv = KeyValue { value: timestamp::now().to_vec().into(), ..KeyValue::default() };
    let event = Event { kv: Some(kv), ..Event::default() };
    pb::WatchResponse { events: vec![event; count], ..pb::WatchResponse::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_pool_counts_and_times_all_events() {
    let server = TestServer::start(1).await;
    let pool = server.watcher_pool(WatchTarget::AllKeys).await;
    let senders = server.watchers.senders();
    assert_eq!(senders.len(), 7);
    pool.set_recording(true);
    for sender in &senders {
        sender.send(Ok(events(1))).await.expect("stream is open");
        sender.send(Ok(events(2))).await.expect("stream is open");
    }
    while pool.events() < 21 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(pool.latency().requests(), 21);
    pool.finish(3).await.expect("three events for each of seven watchers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extra_event_fails_the_run() {
    let server = TestServer::start(1).await;
    let pool = server.watcher_pool(WatchTarget::OwnKey).await;
    server.watchers.senders()[0].send(Ok(events(5))).await.expect("stream is open");
    let result = pool.finish(4).await;
    assert!(matches!(result, Err(LoadError::EventCount { received: 5, expected: 4 })), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_after_the_last_put_count_toward_watch_latency() {
    let server = TestServer::start(1).await;
    let pool = server.watcher_pool(WatchTarget::SameKey).await;
    pool.set_recording(true);
    let send_late = async {
        for sender in server.watchers.senders() {
            sender.send(Ok(events(1))).await.expect("stream is open");
        }
    };
    let (latency, ()) = tokio::join!(biased; pool.finish(1), send_late);
    assert_eq!(latency.expect("one event for each of seven watchers").requests(), 7);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_previous_value_fails_the_run() {
    let server = TestServer::start(1).await;
    let pool = server.watcher_pool(WatchTarget::AllKeysWithPrevious).await;
    let sender = &server.watchers.senders()[0];
    sender.send(Ok(events(1))).await.expect("stream is open");
    while !sender.is_closed() && pool.events() == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let result = pool.finish(0).await;
    assert!(matches!(&result, Err(LoadError::Aborted(reason)) if reason.contains("previous value")), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_watcher_fails_the_run() {
    let server = TestServer::start(1).await;
    let pool = server.watcher_pool(WatchTarget::OwnKey).await;
    let cancelled = pb::WatchResponse { canceled: true, cancel_reason: "why".to_owned(), ..events(0) };
    let senders = server.watchers.senders();
    // Send the event first: the cancellation may end the run.
    senders[1].send(Ok(events(1))).await.expect("stream is open");
    senders[0].send(Ok(cancelled)).await.expect("stream is open");
    while !senders[0].is_closed() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let result = pool.finish(0).await;
    assert!(matches!(&result, Err(LoadError::Aborted(reason)) if reason.contains("why")), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_are_granted_counted_and_kept_alive() {
    let server = TestServer::start(600).await;
    let grant_report = leases::grant(server.address, 3, 50, 9).await.expect("granted");
    assert_eq!(grant_report.latency.requests(), 50);
    assert_eq!(leases::count(server.address).await.expect("two"), 2);
    let times = (Duration::from_millis(20), Duration::from_millis(100));
    let mut edges = Vec::new();
    let report = leases::keep_alive(server.address, 3, times, |edge| edges.push(edge)).await.expect("kept alive");
    assert_eq!(edges.len(), 2);
    assert!(0 < report.latency.requests());
    assert!(times.1 <= report.elapsed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_alive_with_wrong_ttl_fails_the_run() {
    let server = TestServer::start(599).await;
    let times = (Duration::ZERO, Duration::from_millis(100));
    let result = leases::keep_alive(server.address, 1, times, |_| ()).await;
    assert!(matches!(&result, Err(LoadError::Aborted(reason)) if reason.contains("599")), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_method_is_reported_as_unimplemented() {
    let server = TestServer::start(1).await;
    for load in [BackgroundLoad::Defragmentation, BackgroundLoad::Snapshot, BackgroundLoad::Compaction { revision: 1 }]
    {
        let runner = BackgroundRunner::start(server.address, load).await.expect("a connection");
        runner.begin();
        while !runner.is_finished() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let result = runner.stop();
        assert!(matches!(result, Err(LoadError::Unimplemented(_))), "{load:?}: {result:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn background_load_waits_for_begin_and_reports_duration() {
    let server = TestServer::start(1).await;
    let late = BackgroundLoad::LateWatcher { from: 1, upto: 0 };
    let runner = BackgroundRunner::start(server.address, late).await.expect("a connection");
    assert!(server.watchers.senders().is_empty() && !runner.is_finished(), "the load must wait for begin()");
    runner.begin();
    while server.watchers.senders().is_empty() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    while !runner.is_finished() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(runner.stop().expect("the load succeeds").len(), 1);

    let stuck = BackgroundLoad::StuckWatchers { watchers: 4 };
    let runner = BackgroundRunner::start(server.address, stuck).await.expect("all are confirmed");
    assert_eq!(server.watchers.senders().len(), 5);
    assert!(runner.stop().expect("the watchers stop").is_empty());
}
