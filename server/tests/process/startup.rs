//! Startup, from process launch until clients are served.

use std::ffi::OsStr;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant};

use detcd_core::mvcc::index::IndexLoader;
use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;

use crate::cluster::Cluster;
use crate::member::{Member, TestDir, free_port};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Listeners that stand in for the other members of an initial cluster, and their `--initial-cluster` entries.
fn fake_peers(count: usize) -> (Vec<TcpListener>, String) {
    let listeners: Vec<TcpListener> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let ports = listeners.iter().map(|listener| listener.local_addr().unwrap().port());
    let urls: Vec<String> = ports.enumerate().map(|(i, port)| format!("o{i}=http://127.0.0.1:{port}")).collect();
    (listeners, urls.join(","))
}

/// Accepts a `GET /members` request.
fn accept_members_request(listener: &TcpListener) -> TcpStream {
    let (mut socket, _) = listener.accept().unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut head = [0; 12];
    socket.read_exact(&mut head).unwrap();
    assert_eq!(&head, b"GET /members");
    socket
}

#[tokio::test]
async fn starting_member_queries_peers_concurrently_and_responds_to_them() {
    let directory = tempfile::tempdir().unwrap();
    let mut test_dir = TestDir::new(directory.path());
    let (listeners, urls) = fake_peers(3);
    test_dir.set_initial_cluster(&format!("{},{urls}", test_dir.initial_cluster_entry()), "new");
    let _member = test_dir.spawn();
    // Every peer receives the request before any of them responds.
    let requests: Vec<TcpStream> = listeners.iter().map(accept_members_request).collect();
    let response = test_dir.get(test_dir.peer_port, "/members");
    assert!(response.starts_with("HTTP/1.1 503 ") && response.ends_with("starting for the first time\n"), "{response}");
    assert!(!test_dir.data_dir().exists(), "the member is still waiting for its peers");
    for mut socket in requests {
        socket.write_all(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n").unwrap();
    }
    let started = Instant::now();
    while !test_dir.get(test_dir.peer_port, "/members").contains("\"peerURLs\"") {
        assert!(started.elapsed() < TIMEOUT, "startup did not continue: {}", test_dir.log());
    }
}

#[test]
fn own_url_under_another_name_is_rejected_without_querying_peers() {
    let directory = tempfile::tempdir().unwrap();
    let mut test_dir = TestDir::new(directory.path());
    let (listeners, urls) = fake_peers(1);
    test_dir
        .set_initial_cluster(&format!("a=http://127.0.0.1:{},b={},{urls}", free_port(), test_dir.peer_url()), "new");
    assert_eq!(test_dir.spawn().wait().code(), Some(1), "{}", test_dir.log());
    assert!(test_dir.log().contains("but missing from --initial-advertise-peer-urls"), "{}", test_dir.log());
    listeners[0].set_nonblocking(true).unwrap();
    assert!(listeners[0].accept().is_err(), "no peer was queried");
}

/// The third member's port is closed, as when the others restart without it.
#[tokio::test]
async fn two_of_three_members_serve_after_restart() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    for node in &mut cluster.nodes[..2] {
        node.spawn();
    }
    for node in &mut cluster.nodes[..2] {
        node.wait_until_serving().await;
    }
    // One of them may be elected before the other has noticed the quorum.
    let mut logs = cluster.nodes[..2].iter().map(|node| node.test_dir.log());
    assert!(logs.any(|log| log.contains("fast-forwarding initial election ticks")), "{}", cluster.logs());
}

#[tokio::test]
async fn key_index_loads_from_its_checkpoint_unless_a_compaction_has_passed_it() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--max-txn-ops", "1024"]);
    let (mut member, mut client) = test_dir.start().await;
    let (file, mut keys) = (test_dir.data_dir().join("member/key-index"), 0);
    let put = |number: usize| pb::PutRequest { key: format!("k{number}").into(), ..Default::default() };
    while keys <= IndexLoader::ROWS_MAX {
        let puts = (keys..keys + 1024).map(|number| pb::request_op::Request::RequestPut(put(number)));
        let success = puts.map(|put| pb::RequestOp { request: Some(put) }).collect();
        client.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
        keys += 1024;
    }
    let started = Instant::now();
    while !file.exists() && started.elapsed() < TIMEOUT {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let first_index = std::fs::read(&file).unwrap();
    let restarts = [(Signal::SIGKILL, "file"), (Signal::SIGKILL, "file"), (Signal::SIGTERM, "rows")];
    for (restart, (signal, source)) in restarts.into_iter().enumerate() {
        let revision = client.put(put(0)).await.unwrap().into_inner().header.unwrap().revision;
        if restart == 1 {
            client.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
        }
        member.signal(signal);
        member.wait();
        if source == "rows" {
            std::fs::write(&file, &first_index).unwrap();
        }
        (member, client) = test_dir.start().await;
        let loads = || {
            Vec::from_iter(test_dir.log().lines().filter(|line| line.contains("loaded the store")).map(str::to_owned))
        };
        let started = Instant::now();
        while loads().len() < restart + 2 && started.elapsed() < TIMEOUT {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(loads()[restart + 1].contains(&format!(r#""index_from":"{source}""#)), "{}", test_dir.log());
        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), count_only: true, ..Default::default() };
        assert_eq!(client.range(all).await.unwrap().into_inner().count, keys as i64);
        client.put(put(keys)).await.unwrap();
        keys += 1;
    }
}

#[tokio::test]
async fn large_values_trigger_a_log_snapshot_before_the_entry_count_does() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--snapshot-count", "1000"]);
    let (_member, mut client) = test_dir.start().await;
    for _ in 0..65 {
        client
            .put(pb::PutRequest { key: "k".into(), value: vec![0; 1_000_000].into(), ..Default::default() })
            .await
            .unwrap();
    }
    let started = Instant::now();
    while !test_dir.log().contains("saved snapshot to disk") {
        assert!(started.elapsed() < TIMEOUT, "{}", test_dir.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Spawns a member with `NOTIFY_SOCKET` set to `socket`.
fn spawn_with_notify_socket(test_dir: &TestDir, socket: impl AsRef<OsStr>) -> Member {
    let mut command = test_dir.command();
    command.env("NOTIFY_SOCKET", socket);
    Member::run(command)
}

/// Starts a member and returns its readiness notification.
fn ready_notification(manager: &UnixDatagram, name: &OsStr) -> String {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let _member = spawn_with_notify_socket(&test_dir, name);
    recv_until(manager, "READY=1").pop().unwrap()
}

/// Receives messages up to and including the first that contains `last`.
fn recv_until(manager: &UnixDatagram, last: &str) -> Vec<String> {
    manager.set_read_timeout(Some(TIMEOUT)).unwrap();
    let (mut messages, mut message) = (Vec::<String>::new(), [0; 256]);
    while !messages.last().is_some_and(|text| text.contains(last)) {
        let length = manager.recv(&mut message).unwrap_or_else(|error| panic!("no {last} in {messages:?}: {error}"));
        messages.push(String::from_utf8_lossy(&message[..length]).into_owned());
        assert!(messages.len() < 500, "no {last} in {messages:?}");
    }
    messages
}

#[test]
fn systemd_is_notified_from_startup_to_shutdown() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let port = free_port;
    let mut test_dirs =
        [0, 1].map(|index| TestDir::cluster_member(directories[index].path(), &format!("m{index}"), port(), port()));
    let cluster = test_dirs.each_ref().map(TestDir::initial_cluster_entry).join(",");
    test_dirs.iter_mut().for_each(|test_dir| test_dir.set_initial_cluster(&cluster, "new"));
    let path = directories[0].path().join("manager");
    let (manager, mut command) = (UnixDatagram::bind(&path).unwrap(), test_dirs[0].command());
    command.env("NOTIFY_SOCKET", path).env("WATCHDOG_USEC", "400000");
    let member = Member::run(command);
    let before_quorum = recv_until(&manager, "STATUS=waiting for quorum\nEXTEND_TIMEOUT_USEC=");
    assert!(!before_quorum.concat().contains("READY"), "{before_quorum:?}");
    let other = test_dirs[1].spawn();
    recv_until(&manager, "READY=1");
    drop(other);
    for _ in 0..3 {
        assert!(!recv_until(&manager, "WATCHDOG=1").concat().contains("EXTEND"));
    }
    member.signal(Signal::SIGTERM);
    recv_until(&manager, "STOPPING=1");
}

#[test]
fn notify_socket_may_be_abstract_or_an_unusual_path() {
    let name = format!("detcd-test-{}", std::process::id());
    let abstract_address = SocketAddr::from_abstract_name(&name).unwrap();
    let manager = UnixDatagram::bind_addr(&abstract_address).unwrap();
    assert_eq!(ready_notification(&manager, OsStr::new(&format!("@{name}"))), "READY=1\n");
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(OsStr::from_bytes(b"a b\n@'\xff"));
    let manager = UnixDatagram::bind(&path).unwrap();
    assert_eq!(ready_notification(&manager, path.as_os_str()), "READY=1\n");
}

#[tokio::test]
async fn unreachable_notify_socket_only_logs_a_warning() {
    let long = format!("/{}", "x".repeat(200));
    for name in ["/nonexistent/notify", "@nobody-listens-here", long.as_str()] {
        let directory = tempfile::tempdir().unwrap();
        let test_dir = TestDir::new(directory.path());
        let mut member = spawn_with_notify_socket(&test_dir, name);
        test_dir.wait_until_serving(&mut member).await;
        let started = Instant::now();
        while !test_dir.log().contains("failed to notify systemd for readiness") {
            assert!(started.elapsed() < TIMEOUT, "{}", test_dir.log());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(member.is_running());
    }
}

#[tokio::test]
async fn world_accessible_data_directory_logs_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    drop(test_dir.start().await);
    assert!(!test_dir.log().contains("check file permission"), "{}", test_dir.log());
    std::fs::set_permissions(test_dir.data_dir(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    drop(test_dir.start().await);
    assert!(test_dir.log().contains("has mode 755"), "{}", test_dir.log());
}
