//! Signal handling: most signals are ignored, and the shutdown signals work in every phase.

use std::fs::File;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;

use crate::cluster::Cluster;
use crate::member::{Member, TestDir, free_port};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Signals that etcd ignores, including the last real-time signal.
const IGNORED_SIGNALS: [&str; 11] = ["USR1", "USR2", "ALRM", "VTALRM", "PROF", "XCPU", "XFSZ", "IO", "PWR", "35", "64"];

fn send(pid: u32, signal: &str) {
    let status = Command::new("/bin/kill").args(["-s", signal, &pid.to_string()]).status().unwrap();
    assert!(status.success(), "{signal}");
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() }
}

#[tokio::test]
async fn member_survives_signals_that_etcd_ignores() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (mut member, mut client) = test_dir.start().await;
    for signal in IGNORED_SIGNALS {
        send(member.id(), signal);
        client.put(put(signal)).await.unwrap_or_else(|error| panic!("{signal}: {error}"));
    }
    assert!(member.is_running());
    member.signal(Signal::SIGHUP);
    if ignores_hangups() {
        client.put(put("HUP")).await.expect("under nohup, SIGHUP is ignored, as in etcd");
    } else {
        assert_eq!(member.wait().signal(), Some(Signal::SIGHUP as i32), "SIGHUP also terminates etcd");
    }
}

/// Whether the tests run under `nohup` or similar, in which case every member inherits the ignored SIGHUP.
fn ignores_hangups() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    u64::from_str_radix(ignored.trim(), 16).unwrap() & 1 == 1
}

/// One of three members waits for the others: first for a response that never comes, then for a quorum.
#[test]
fn signal_terminates_a_blocked_start() {
    for is_pid_1 in [false, true] {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let [closed_port, port] = [free_port(), silent.local_addr().unwrap().port()];
        if is_pid_1 && !can_run_as_pid_1() {
            return eprintln!("skipped: cannot create a PID namespace on this machine");
        }
        let directory = tempfile::tempdir().unwrap();
        let mut test_dir = TestDir::new(directory.path());
        let cluster =
            format!("{},b=http://127.0.0.1:{port},c=http://127.0.0.1:{closed_port}", test_dir.initial_cluster_entry());
        test_dir.set_initial_cluster(&cluster, "new");
        let assert_terminated = |member: &mut Member| {
            let status = member.wait();
            // As PID 1 it exits with code 0, and so does its parent.
            let expected = if is_pid_1 { (Some(0), None) } else { (None, Some(Signal::SIGTERM as i32)) };
            assert_eq!((status.code(), status.signal()), expected, "{}", test_dir.log());
        };
        let spawn = || {
            let log = File::options().append(true).create(true).open(test_dir.directory.join("log")).unwrap();
            if is_pid_1 { Member::run(as_pid_1(&test_dir.command(), log)) } else { test_dir.spawn() }
        };

        let mut member = spawn();
        let connection = silent.accept().unwrap();
        send(member_pid(&member, is_pid_1), "TERM");
        assert_terminated(&mut member);
        assert!(!test_dir.data_dir().exists(), "the data directory must not have been created yet");
        drop(connection);

        let mut member = spawn();
        drop(silent.accept().unwrap());
        test_dir.wait_until("the member did not start", || {
            test_dir.get(test_dir.peer_port, "/members").contains("peerURLs")
        });
        send(member_pid(&member, is_pid_1), "TERM");
        assert_terminated(&mut member);
    }
}

fn as_pid_1(command: &Command, log: impl Into<Stdio>) -> Command {
    let mut wrapped = Command::new("unshare");
    wrapped.args(["--user", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    wrapped.arg(command.get_program()).args(command.get_args()).env_clear().env("PATH", "/usr/bin:/bin");
    wrapped.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    wrapped
}

fn can_run_as_pid_1() -> bool {
    as_pid_1(&Command::new("true"), Stdio::null()).status().is_ok_and(|status| status.success())
}

/// The PID to signal: the spawned process, or its child if it is wrapped in `unshare`.
fn member_pid(member: &Member, is_pid_1: bool) -> u32 {
    let pid = member.id();
    if !is_pid_1 {
        return pid;
    }
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    children.trim().parse().unwrap()
}

#[test]
#[cfg(target_env = "gnu")]
fn signal_is_not_lost_while_its_handler_is_installed() {
    let directory = tempfile::tempdir().unwrap();
    let (test_dir, library) = (TestDir::new(directory.path()), directory.path().join("early_signal.so"));
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/early_signal.c");
    let status = Command::new("cc").args(["-shared", "-fPIC", source, "-ldl", "-o"]).arg(&library).status().unwrap();
    assert!(status.success());
    for signal in [Signal::SIGTERM as i32, Signal::SIGINT as i32] {
        let mut command = test_dir.command();
        command.env("LD_PRELOAD", &library).env("EARLY_SIGNAL", signal.to_string());
        assert_eq!(Member::run(command).wait().signal(), Some(signal), "{}", test_dir.log());
    }
}

/// A first start that is interrupted at any point leaves a directory that the next start accepts.
#[tokio::test]
async fn first_start_can_be_interrupted_at_any_point() {
    let directory = tempfile::tempdir().unwrap();
    for round in 0..12 {
        let path = directory.path().join(round.to_string());
        std::fs::create_dir(&path).unwrap();
        let test_dir = TestDir::new(&path);
        let mut member = test_dir.spawn();
        std::thread::sleep(Duration::from_millis(round * 4));
        member.signal(Signal::SIGTERM);
        assert_eq!(member.wait().signal(), Some(Signal::SIGTERM as i32), "{}", test_dir.log());
        let (_member, mut client) = test_dir.start().await;
        client.put(put("k")).await.unwrap();
    }
}

#[tokio::test]
async fn signal_terminates_a_member_installing_a_snapshot() {
    let flags = ["--snapshot-count=20", "--snapshot-catchup-entries=5"];
    let mut cluster = Cluster::start_with_flags(3, &flags).await;
    let leader = cluster.leader().await;
    let lagging = (leader + 1) % 3;
    cluster.nodes[lagging].kill();
    for round in 0..300 {
        cluster.nodes[leader].put("k", &round.to_string()).await;
    }
    cluster.nodes[lagging].spawn();
    let node = &mut cluster.nodes[lagging];
    node.test_dir.wait_until("no snapshot was received", || node.test_dir.log().contains("applying snapshot"));
    node.signal(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().signal(), Some(Signal::SIGTERM as i32), "{}", node.test_dir.log());
    node.start().await;
    cluster.wait_for_convergence().await;
}

/// Watchers are still served for a few seconds after the first signal.
#[tokio::test]
async fn second_signal_does_not_interrupt_graceful_shutdown() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--election-timeout=100", "--heartbeat-interval=10"]);
    let (mut member, mut client) = test_dir.start().await;
    let address = format!("http://127.0.0.1:{}", test_dir.client_port);
    let mut watch = pb::watch_client::WatchClient::connect(address).await.unwrap();
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    let create = pb::watch_request::RequestUnion::CreateRequest(create);
    let requests = tokio_stream::iter([pb::WatchRequest { request_union: Some(create) }]);
    let requests = tokio_stream::StreamExt::chain(requests, tokio_stream::pending());
    let _events = watch.watch(requests).await.unwrap();
    client.put(put("k")).await.unwrap();
    member.signal(Signal::SIGTERM);
    test_dir.wait_until("the signal was not logged", || test_dir.log().contains("received signal; shutting down"));
    assert!(member.is_running());
    member.signal(Signal::SIGINT);
    member.signal(Signal::SIGTERM);
    assert_eq!(member.wait().signal(), Some(Signal::SIGTERM as i32), "graceful exit by the first signal");
}

#[tokio::test]
async fn graceful_shutdown_waits_for_a_response_that_is_being_sent() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (mut member, mut client) = test_dir.start().await;
    for number in 0..40 {
        client.put(pb::PutRequest { value: vec![0; 1 << 20].into(), ..put(&format!("k{number}")) }).await.unwrap();
    }
    let address = format!("http://127.0.0.1:{}", test_dir.client_port);
    let mut reader = pb::kv_client::KvClient::connect(address).await.unwrap().max_decoding_message_size(usize::MAX);
    let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let mut chunks = reader.range_stream(all).await.unwrap().into_inner();
    let mut keys = chunks.message().await.unwrap().unwrap().range_response.unwrap().kvs.len();

    member.signal(Signal::SIGTERM);
    // Longer than a member waits for clients that it owes nothing.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    while let Some(chunk) = chunks.message().await.unwrap() {
        keys += chunk.range_response.unwrap().kvs.len();
    }
    assert_eq!(keys, 40);
    assert_eq!(member.wait().signal(), Some(Signal::SIGTERM as i32));
}

/// A member that restarts itself for a repair is in the same state.
#[tokio::test]
async fn signal_during_startup_flushes_the_audit_log() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit");
    let audit = File::create(&path).unwrap();
    let discovery = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut test_dir = TestDir::new(directory.path());
    test_dir
        .use_discovery(&["--discovery-token=t", &format!("--discovery-endpoints={}", discovery.local_addr().unwrap())]);
    test_dir.add_args(&["--audit-log-outputs", path.to_str().unwrap()]);
    // The torn last line needs a marker, which stays queued while the file is over the size limit.
    audit.set_len(2 << 20).unwrap();
    test_dir.prelude = Some("ulimit -f 1024".to_owned());
    let mut member = test_dir.spawn();
    let _starting = tokio::time::timeout(TIMEOUT, discovery.accept()).await.unwrap();
    member.signal(Signal::SIGTERM);
    test_dir.wait_for_log("received signal").await;
    audit.set_len(0).unwrap();
    assert_eq!(member.wait().signal(), Some(Signal::SIGTERM as i32));
    assert!(std::fs::read_to_string(path).unwrap().contains("audit lines were lost"), "{}", test_dir.log());
}

/// Stops the script and its members when the test ends, even on failure.
struct Script(Member);

impl Drop for Script {
    fn drop(&mut self) {
        if self.0.is_running() {
            self.0.signal(Signal::SIGTERM);
            self.0.wait();
        }
    }
}

/// Tests the script behind `make cluster` as its users would use it.
#[tokio::test]
async fn make_cluster_survives_signals_that_etcd_ignores() {
    let directory = tempfile::tempdir().unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/cluster.sh");
    let port = first_port();
    let mut command = Command::new("sh");
    command.arg(script).arg(env!("CARGO_BIN_EXE_detcd")).arg(directory.path()).arg(port.to_string());
    let output = directory.path().join("output");
    command.stdin(Stdio::null()).stdout(File::create(&output).unwrap());
    let mut script = Script(Member::run(command));
    let read_output = || std::fs::read_to_string(&output).unwrap();
    let started = Instant::now();
    while !read_output().contains("etcdctl put") {
        assert!(script.0.is_running() && started.elapsed() < TIMEOUT, "{}", read_output());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let pids: Vec<u32> = read_output()
        .lines()
        .filter_map(|line| line.split_once(": process ")?.1.split_once(',')?.0.parse().ok())
        .collect();
    assert_eq!(pids.len(), 3, "{}", read_output());
    let mut idle = Vec::new();
    for signal in IGNORED_SIGNALS {
        for (&pid, client) in pids.iter().zip([port, port + 100, port + 200]) {
            send(pid, signal);
            idle.extend((0..8).map(|_| std::net::TcpStream::connect(("127.0.0.1", client)).unwrap()));
            let address = format!("http://127.0.0.1:{client}");
            let mut client = pb::kv_client::KvClient::connect(address).await.unwrap();
            client.put(put(signal)).await.unwrap_or_else(|error| panic!("{signal}: {error}"));
        }
    }
    script.0.signal(Signal::SIGTERM);
    assert_eq!(script.0.wait().code(), Some(0), "{}", read_output());
}

/// Finds a base port for which all of the script's ports are free, below the kernel's ephemeral range.
fn first_port() -> u16 {
    let is_free = |port| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok();
    let lowest = 10_000 + u16::try_from(std::process::id() % 1_000).unwrap() * 20;
    (lowest..).step_by(2).find(|first| [0, 1, 100, 101, 200, 201].iter().all(|offset| is_free(first + offset))).unwrap()
}
