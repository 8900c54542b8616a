//! Tests the load generator against an in-process baseline server: every acknowledged put is in the file, and error
//! statuses produce no results.

use std::net::{SocketAddr, TcpListener};
use std::thread::JoinHandle;
use std::time::Duration;

use detcd_bench::floor;
use detcd_bench::load::client::Caller;
use detcd_bench::load::{KeyOrder, LoadError, Pace, Plan, Shape, Span, WindowEdge, Workload, run};
use tempfile::TempDir;
use tokio::task::AbortHandle;

struct TestServer {
    address: SocketAddr,
    directory: TempDir,
    service: AbortHandle,
    writer: JoinHandle<std::io::Result<()>>,
}

impl TestServer {
    async fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (service, writer) = floor::open(directory.path()).expect("an empty directory");
        let address = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a free port");
        let service = tokio::spawn(floor::serve(service, address)).abort_handle();
        let writer = std::thread::spawn(move || writer.run());
        for _ in 0..500 {
            if Caller::connect(address).await.is_ok() {
                return Self { address, directory, service, writer };
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the floor server did not start listening");
    }

    fn plan(&self, workload: Workload, span: Span) -> Plan {
        Plan {
            servers: [self.address; 3],
            clients: 20,
            connections: 3,
            shape: Shape { workload, key_order: KeyOrder::Sequential, keys: 1_000, value_bytes: 256, seed: 1 },
            span,
            pace: Pace::ClosedLoop,
            refusals_allowed: 0,
        }
    }

    fn contents(&self) -> Vec<u8> {
        std::fs::read(self.directory.path().join(floor::FILE_NAME)).expect("the floor's file")
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.service.abort();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_acknowledged_put_is_in_the_file() {
    let server = TestServer::start().await;
    let mut edges = Vec::new();
    let report = run(&server.plan(Workload::Put, Span::Count(500)), |edge| edges.push(edge)).await.expect("a run");
    assert_eq!(edges, [WindowEdge::Opened, WindowEdge::Closed]);
    assert_eq!((report.requests(), report.refused), (500, 0));

    let contents = server.contents();
    assert_eq!(contents.len(), 64 << 20);
    let (used, unused) = contents.split_at(500 * 300);
    assert!(unused.iter().all(|&byte| byte == 0));
    let text = String::from_utf8_lossy(used);
    for number in 0..500 {
        assert_eq!(text.matches(&format!("bench/{number:010}")).count(), 1, "key {number}");
    }
    assert!(!server.writer.is_finished());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn window_excludes_warm_up() {
    let server = TestServer::start().await;
    let span = Span::Window { warm_up: Duration::from_millis(100), measured: Duration::from_millis(200) };
    let report = run(&server.plan(Workload::Put, span), |_| ()).await.expect("a run");
    assert!(Duration::from_millis(200) <= report.elapsed);
    assert!(0 < report.requests());
    let written = String::from_utf8_lossy(&server.contents()).matches("bench/").count() as u64;
    assert!(report.requests() < written, "the warm-up of {written} puts was counted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_window_stays_open_until_the_first_response() {
    let server = TestServer::start().await;
    let span = Span::Window { warm_up: Duration::from_millis(500), measured: Duration::from_millis(10) };
    let plan = Plan { pace: Pace::Scheduled { per_second: 1 }, ..server.plan(Workload::Put, span) };
    assert!(0 < run(&plan, |_| ()).await.expect("a run").requests());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_pace_is_not_exceeded() {
    let server = TestServer::start().await;
    let plan = Plan { pace: Pace::Scheduled { per_second: 200 }, ..server.plan(Workload::Put, Span::Count(41)) };
    let report = run(&plan, |_| ()).await.expect("a run");
    assert_eq!(report.requests(), 41);
    // Require only half the scheduled time, because the run catches up after a late start. Unpaced, it takes a few
    // milliseconds.
    assert!(Duration::from_millis(100) <= report.elapsed, "40 intervals of 5 ms took {:?}", report.elapsed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_statuses_produce_no_results() {
    let server = TestServer::start().await;
    let plan = server.plan(Workload::LinearizableRange, Span::Count(100));
    match run(&plan, |_| ()).await {
        Err(LoadError::Refused { refusal, .. }) => assert_eq!(refusal.code, 12),
        other => panic!("{other:?}"),
    }
    let tolerant = Plan { refusals_allowed: 100, ..plan };
    assert!(matches!(run(&tolerant, |_| ()).await, Err(LoadError::NoResponses)));
}

#[tokio::test]
async fn unreachable_server_is_an_error() {
    let server = TestServer::start().await;
    let free = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a free port");
    let plan = Plan { servers: [free; 3], ..server.plan(Workload::Put, Span::Count(1)) };
    assert!(matches!(run(&plan, |_| ()).await, Err(LoadError::Call(_))));
}
