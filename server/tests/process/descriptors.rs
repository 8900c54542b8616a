//! Tests a member under system limits on connections, file descriptors and CPUs.

use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use nix::fcntl::OFlag;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::Mode;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Endpoint;

use crate::member::{Member, TestDir};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Raises this process's open file limit to the hard limit, and returns it.
pub(crate) fn raise_own_limit() -> usize {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
    usize::try_from(hard).unwrap_or(usize::MAX)
}

fn metric(test_dir: &TestDir, name: &str) -> f64 {
    let scrape = test_dir.get(test_dir.client_port, "/metrics");
    let line = scrape.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name} in {scrape}")).parse().unwrap()
}

#[tokio::test]
async fn soft_fd_limit_is_raised_to_hard_limit() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let mut member = Member::run(test_dir.command_after_shell("ulimit -Sn 100; ulimit -Hn 700"));
    let _client = test_dir.wait_until_serving(&mut member).await;
    assert_eq!(metric(&test_dir, "os_fd_limit"), 700.0);
}

/// Opens more connections, on both ports, than the process has file descriptors. Connected clients are still served,
/// and the member can still create a WAL segment and a snapshot.
#[tokio::test]
async fn idle_connections_leave_descriptors_for_wal_and_snapshots() {
    raise_own_limit();
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--snapshot-count=10"]);
    let mut member = Member::run(test_dir.command_after_shell("ulimit -n 1024"));
    test_dir.wait_until_serving(&mut member).await;
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", test_dir.client_port)).unwrap();
    let channel = endpoint.timeout(TIMEOUT).connect().await.unwrap();
    let mut client = pb::kv_client::KvClient::new(channel.clone()).max_encoding_message_size(4 << 20);
    client.range(pb::RangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    let connect = |port| TcpStream::connect(("127.0.0.1", port)).unwrap();
    let mut idle: Vec<TcpStream> = (0..1_100).map(|_| connect(test_dir.client_port)).collect();
    idle.extend((0..200).map(|_| connect(test_dir.peer_port)));
    let started = Instant::now();
    while !test_dir.log().contains("too many connections") {
        assert!(started.elapsed() < TIMEOUT, "{}", test_dir.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // A WAL segment is 64 MiB.
    let wal_dir = test_dir.data_dir().join("member/wal");
    for round in 0..50 {
        let put = pb::PutRequest { key: "k".into(), value: vec![round; 1_500_000].into(), ..Default::default() };
        client.put(put).await.unwrap_or_else(|status| panic!("{status}\n{}", test_dir.log()));
    }
    assert!(std::fs::read_dir(&wal_dir).unwrap().count() > 1, "{}", test_dir.log());
    let mut snapshot = MaintenanceClient::new(channel).snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let mut bytes = 0;
    while let Some(chunk) = snapshot.message().await.unwrap() {
        bytes += chunk.blob.len();
    }
    assert!(1_500_000 < bytes, "{bytes}");
    drop(idle);
    assert!(1.0 <= metric(&test_dir, "etcd_network_connections_delayed_total{port=\"client\"}"));
}

/// Simulates a container with fewer than two CPUs. Every request logs a line to a pipe that is not being read.
#[tokio::test]
async fn single_cpu_has_two_workers_and_blocked_log_stalls_neither() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir =
        TestDir::new(directory.path()).with_args(&["--log-level=warn", "--warning-unary-request-duration=1ns"]);
    let log = directory.path().join("pipe");
    nix::unistd::mkfifo(&log, Mode::S_IRWXU).unwrap();
    let open = |options: &mut std::fs::OpenOptions| options.custom_flags(OFlag::O_NONBLOCK.bits()).open(&log).unwrap();
    let mut reader = open(File::options().read(true));
    let mut filler = open(File::options().write(true));
    let log = File::options().write(true).open(&log).unwrap();
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let processors = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap().trim();
    let first = processors.split([',', '-']).next().unwrap();
    let mut command = test_dir.command_after_shell(&format!("taskset -cp {first} $$ >/dev/null"));
    command.stderr(log);
    let mut member = Member::run(command);
    let mut client = test_dir.wait_until_serving(&mut member).await;
    let full = loop {
        if let Err(error) = filler.write(b"\n") {
            break error;
        }
    };
    assert_eq!(full.kind(), ErrorKind::WouldBlock);
    for _ in 0..100 {
        let put = client.put(pb::PutRequest { key: "k".into(), ..Default::default() });
        tokio::time::timeout(TIMEOUT, put).await.expect("the put timed out").unwrap();
    }
    let threads = std::fs::read_dir(format!("/proc/{}/task", member.id())).unwrap();
    let names = threads.filter_map(|thread| std::fs::read_to_string(thread.unwrap().path().join("comm")).ok());
    assert_eq!(names.filter(|name| name.starts_with("tokio-")).count(), 2);
    let (mut lines, started) = (Vec::new(), Instant::now());
    while String::from_utf8_lossy(&lines).matches("request stats").count() < 100 {
        assert!(started.elapsed() < TIMEOUT, "queued log lines were lost");
        assert_eq!(reader.read_to_end(&mut lines).unwrap_err().kind(), ErrorKind::WouldBlock);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
