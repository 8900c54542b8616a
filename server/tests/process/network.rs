//! Tests operational network behavior: socket options, load balancer probes and unresponsive DNS servers.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use pb::cluster_client::ClusterClient;
use socket2::{Domain, Socket, Type};

use crate::cluster::Cluster;
use crate::descriptors::raise_own_limit;
use crate::member::TestDir;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a put on a new connection.
async fn put(test_dir: &TestDir) {
    let request = async {
        let url = format!("http://127.0.0.1:{}", test_dir.client_port);
        let mut client = pb::kv_client::KvClient::connect(url).await.unwrap();
        client.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    };
    tokio::time::timeout(TIMEOUT, request).await.expect("put timed out");
}

/// Whether the test is running in private network and mount namespaces. If not, runs it again in such namespaces and
/// returns false, because the outer run has nothing left to do.
fn enter_namespaces(test: &str) -> bool {
    const IN_NAMESPACE_VAR: &str = "DETCD_TEST_APART";
    if std::env::var_os(IN_NAMESPACE_VAR).is_some() {
        return true;
    }
    let unshare = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--net", "--mount", "sh", "-c", script]);
        command
    };
    if !unshare("ip link set lo up").output().is_ok_and(|output| output.status.success()) {
        // Write to stderr directly, because the test harness would capture `eprintln!`.
        let _ = writeln!(std::io::stderr(), "skipping {test}: namespaces are not available (unshare, ip)");
        return false;
    }
    let mut rerun = unshare("ip link set lo up; exec \"$0\" \"$@\"");
    rerun.arg(std::env::current_exe().unwrap()).args(["--exact", test, "--nocapture"]).env(IN_NAMESPACE_VAR, "1");
    let output = rerun.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.contains("1 passed"),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    false
}

/// For each matching connection, the time until its next TCP keepalive probe, if that timer is running.
fn keepalive_timers(is_relevant: impl Fn(u16, u16) -> bool) -> Vec<Option<Duration>> {
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let rows = table.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>());
    let port = |address: &str| u16::from_str_radix(address.split(':').nth(1).unwrap(), 16).unwrap();
    // State 01 is ESTABLISHED. The timer column holds the timer type and the time left in hundredths of a second.
    let open = rows.filter(|row| row[3] == "01" && is_relevant(port(row[1]), port(row[2])));
    let timers = open
        .map(|row| row[5].split_once(':').unwrap())
        .map(|(timer, remaining)| (timer.to_owned(), remaining.to_owned()));
    timers
        .map(|(timer, remaining)| {
            (timer == "02").then(|| Duration::from_millis(10 * u64::from_str_radix(&remaining, 16).unwrap()))
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_connections_use_tcp_keepalive() {
    let cluster = Cluster::start(2).await;
    let test_dirs = || cluster.nodes.iter().map(|node| &node.test_dir);
    let peers: Vec<u16> = test_dirs().map(|test_dir| test_dir.peer_port).collect();
    let clients: Vec<u16> = test_dirs().map(|test_dir| test_dir.client_port).collect();
    // Both ends of peer connections, and the server end of client connections.
    let is_relevant = |from: u16, to: u16| peers.contains(&from) || peers.contains(&to) || clients.contains(&from);
    let started = Instant::now();
    loop {
        let times = keepalive_timers(is_relevant);
        // A connection with data in flight temporarily shows another timer.
        if 8 <= times.len() && times.iter().all(|time| time.is_some_and(|time| time <= Duration::from_secs(30))) {
            break;
        }
        assert!(started.elapsed() < TIMEOUT, "{times:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn listen_backlog_holds_many_connections_while_member_is_paused() {
    let somaxconn: usize = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap().trim().parse().unwrap();
    let connections = somaxconn.min(2_000).min(raise_own_limit().saturating_sub(500));
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (member, _client) = test_dir.start().await;
    member.pause();
    let address = SocketAddr::from(([127, 0, 0, 1], test_dir.client_port));
    let connect = |_| TcpStream::connect_timeout(&address, TIMEOUT).expect("the kernel should queue it");
    let open: Vec<TcpStream> = (0..connections).map(connect).collect();
    member.signal(Signal::SIGCONT);
    put(&test_dir).await;
    drop(open);
}

#[tokio::test]
async fn wildcard_and_localhost_listeners_are_dual_stack() {
    if !enter_namespaces("network::wildcard_and_localhost_listeners_are_dual_stack") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let base = TestDir::new(directory.path());
    let urls =
        format!("http://0.0.0.0:7001,http://[::]:7002,http://localhost:7003,http://127.0.0.1:{}", base.client_port);
    let test_dir = base.with_args(&[&format!("--listen-client-urls={urls}")]);
    let (_member, _client) = test_dir.start().await;
    for port in 7001..=7003 {
        for address in [format!("127.0.0.1:{port}"), format!("[::1]:{port}")] {
            let mut stream = TcpStream::connect(&address).unwrap_or_else(|error| panic!("{address}: {error}"));
            stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).unwrap();
            assert!(response.ends_with("\r\n\r\nok\n"), "{address}: {response}");
        }
    }
}

#[tokio::test]
async fn port_is_shared_only_with_reuse_port() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let other = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    other.set_reuse_port(true).unwrap();
    other.bind(&SocketAddr::from(([127, 0, 0, 1], test_dir.client_port)).into()).unwrap();
    other.listen(1).unwrap();
    assert_eq!(test_dir.spawn().wait().code(), Some(1));
    assert!(test_dir.log().contains("bind: address already in use"), "{}", test_dir.log());
    assert!(test_dir.log().contains("ss -tanp"), "missing hint: {}", test_dir.log());
    let test_dir = test_dir.with_args(&["--socket-reuse-port", "--socket-reuse-address"]);
    let _member = test_dir.spawn();
    let started = Instant::now();
    while !test_dir.log().contains("ready to serve client requests") {
        assert!(started.elapsed() < TIMEOUT, "{}", test_dir.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// An unresponsive client is pinged and then disconnected.
#[tokio::test]
async fn unresponsive_grpc_client_is_pinged_and_disconnected() {
    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    const PING: u8 = 6;
    let directory = tempfile::tempdir().unwrap();
    let test_dir =
        TestDir::new(directory.path()).with_args(&["--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=1s"]);
    let (_member, _client) = test_dir.start().await;
    let mut stream = TcpStream::connect(("127.0.0.1", test_dir.client_port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    stream.write_all(SETTINGS).unwrap();
    let mut frames = Vec::new();
    let mut header = [0; 9];
    loop {
        match stream.read_exact(&mut header) {
            Ok(()) => {}
            Err(error) if [ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset].contains(&error.kind()) => break,
            Err(error) => panic!("the connection stayed open: {error}, {frames:?}"),
        }
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        stream.read_exact(&mut vec![0; length as usize]).unwrap();
        frames.push(header[3]);
    }
    assert!(frames.contains(&PING), "{frames:?}");
}

/// HAProxy's default `option httpchk` sends an OPTIONS request.
#[tokio::test]
async fn load_balancer_options_requests_succeed() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, _client) = test_dir.start().await;
    let mut stream = TcpStream::connect(("127.0.0.1", test_dir.client_port)).unwrap();
    stream.write_all(b"OPTIONS / HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.0 200 OK\r\n") && response.ends_with("\r\n\r\n"), "{response}");
    let status = |port, line: &str| test_dir.request(port, line, "", b"").split(' ').nth(1).unwrap().to_owned();
    for (line, client, peer) in [
        ("OPTIONS /health", "200", "404"),
        ("OPTIONS /nothing", "200", "404"),
        ("OPTIONS /version", "200", "405"),
        ("OPTIONS /members", "200", "405"),
        ("OPTIONS /raft/probing", "200", "200"),
        ("OPTIONS *", "200", "200"),
        ("GET //version", "307", "307"),
        ("POST /metrics", "200", "404"),
        ("POST /health", "405", "404"),
    ] {
        assert_eq!([status(test_dir.client_port, line), status(test_dir.peer_port, line)], [client, peer], "{line}");
    }
}

/// A DNS lookup takes two and a half minutes here. It must not block requests, shutdown or the next startup.
#[tokio::test]
async fn unresponsive_dns_server_blocks_nothing() {
    if !enter_namespaces("network::unresponsive_dns_server_blocks_nothing") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let files = [
        ("resolv.conf", "nameserver 127.0.0.1\noptions timeout:30 attempts:5\n"),
        ("nsswitch.conf", "hosts: files dns\n"),
    ];
    for (name, text) in files {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        let mounted = Command::new("mount").arg("--bind").arg(path).arg(format!("/etc/{name}")).status().unwrap();
        assert!(mounted.success() || name == "nsswitch.conf");
    }
    let server = UdpSocket::bind("127.0.0.1:53").unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    let test_dir = TestDir::new(directory.path());
    let (mut member, _client) = test_dir.start().await;
    let mut cluster = ClusterClient::connect(format!("http://127.0.0.1:{}", test_dir.client_port)).await.unwrap();
    let peer_ur_ls = vec!["http://nobody.example:2380".to_owned()];
    cluster.member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: true }).await.unwrap();
    server.recv(&mut [0; 512]).expect("expected a DNS query");
    put(&test_dir).await;
    member.signal(Signal::SIGTERM);
    member.wait();
    let renamed = format!("--initial-cluster=a=http://nobody.example:{}", test_dir.peer_port);
    let (_member, _client) = test_dir.with_args(&[&renamed]).start().await;
}

#[tokio::test]
async fn slow_peer_is_served_within_raft_read_timeout() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--raft-read-timeout=2m"]);
    let _member = test_dir.start().await;
    let mut slow = TcpStream::connect(("127.0.0.1", test_dir.peer_port)).unwrap();
    slow.write_all(b"GET /version HTTP/1.1\r\n").unwrap();
    tokio::time::sleep(Duration::from_secs(6)).await;
    slow.write_all(b"Host: h\r\nConnection: close\r\n\r\n").unwrap();
    let response = std::io::read_to_string(slow).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}
