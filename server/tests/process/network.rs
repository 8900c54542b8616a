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
use crate::member::Home;

const PATIENCE: Duration = Duration::from_secs(30);

/// Sends a put on a new connection.
async fn put(home: &Home) {
    let putting = async {
        let url = format!("http://127.0.0.1:{}", home.client_port);
        let mut client = pb::kv_client::KvClient::connect(url).await.unwrap();
        client.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    };
    tokio::time::timeout(PATIENCE, putting).await.expect("it is answered");
}

/// Whether the test is running in private network and mount namespaces. If not, runs it again in such namespaces and
/// returns false, because the outer run has nothing left to do.
fn is_apart(test: &str) -> bool {
    const APART: &str = "DETCD_TEST_APART";
    if std::env::var_os(APART).is_some() {
        return true;
    }
    let unshare = |words: &str| {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--net", "--mount", "sh", "-c", words]);
        command
    };
    if !unshare("ip link set lo up").output().is_ok_and(|done| done.status.success()) {
        // Write to stderr directly, because the test harness would capture `eprintln!`.
        let _ = writeln!(std::io::stderr(), "{test} is left out: this machine gives no namespaces (unshare, ip)");
        return false;
    }
    let mut again = unshare("ip link set lo up; exec \"$0\" \"$@\"");
    again.arg(std::env::current_exe().unwrap()).args(["--exact", test, "--nocapture"]).env(APART, "1");
    let done = again.output().unwrap();
    let said = String::from_utf8_lossy(&done.stdout);
    assert!(done.status.success() && said.contains("1 passed"), "{said}{}", String::from_utf8_lossy(&done.stderr));
    false
}

/// For each matching connection, the time until its next TCP keepalive probe, if that timer is running.
fn asked_after(is_meant: impl Fn(u16, u16) -> bool) -> Vec<Option<Duration>> {
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let rows = table.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>());
    let port = |address: &str| u16::from_str_radix(address.split(':').nth(1).unwrap(), 16).unwrap();
    // State 01 is ESTABLISHED. The timer column holds the timer type and the time left in hundredths of a second.
    let open = rows.filter(|row| row[3] == "01" && is_meant(port(row[1]), port(row[2])));
    let timers =
        open.map(|row| row[5].split_once(':').unwrap()).map(|(timer, left)| (timer.to_owned(), left.to_owned()));
    timers
        .map(|(timer, left)| {
            (timer == "02").then(|| Duration::from_millis(10 * u64::from_str_radix(&left, 16).unwrap()))
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_connection_is_asked_whether_the_other_side_is_there() {
    let cluster = Cluster::of(2).await;
    let homes = || cluster.nodes.iter().map(|node| &node.home);
    let peers: Vec<u16> = homes().map(|home| home.peer_port).collect();
    let clients: Vec<u16> = homes().map(|home| home.client_port).collect();
    // Both ends of peer connections, and the server end of client connections.
    let is_meant = |from: u16, to: u16| peers.contains(&from) || peers.contains(&to) || clients.contains(&from);
    let began = Instant::now();
    loop {
        let times = asked_after(is_meant);
        // A connection with data in flight temporarily shows another timer.
        if 8 <= times.len() && times.iter().all(|time| time.is_some_and(|time| time <= Duration::from_secs(30))) {
            break;
        }
        assert!(began.elapsed() < PATIENCE, "{times:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn a_crowd_may_connect_while_the_member_is_busy() {
    let most: usize = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap().trim().parse().unwrap();
    let crowd = most.min(2_000).min(raise_own_limit().saturating_sub(500));
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    let (member, _client) = home.start().await;
    member.pause();
    let address = SocketAddr::from(([127, 0, 0, 1], home.client_port));
    let connect = |_| TcpStream::connect_timeout(&address, PATIENCE).expect("the system takes it for the member");
    let open: Vec<TcpStream> = (0..crowd).map(connect).collect();
    member.signal(Signal::SIGCONT);
    put(&home).await;
    drop(open);
}

#[tokio::test]
async fn listeners_for_all_addresses_and_for_localhost_take_both_families() {
    if !is_apart("network::listeners_for_all_addresses_and_for_localhost_take_both_families") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let own = Home::new(directory.path());
    let urls =
        format!("http://0.0.0.0:7001,http://[::]:7002,http://localhost:7003,http://127.0.0.1:{}", own.client_port);
    let home = own.with(&[&format!("--listen-client-urls={urls}")]);
    let (_member, _client) = home.start().await;
    for port in 7001..=7003 {
        for address in [format!("127.0.0.1:{port}"), format!("[::1]:{port}")] {
            let mut stream = TcpStream::connect(&address).unwrap_or_else(|error| panic!("{address}: {error}"));
            stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).unwrap();
            assert!(answer.ends_with("\r\n\r\nok\n"), "{address}: {answer}");
        }
    }
}

#[tokio::test]
async fn a_port_is_shared_if_both_sides_want_it() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    let other = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    other.set_reuse_port(true).unwrap();
    other.bind(&SocketAddr::from(([127, 0, 0, 1], home.client_port)).into()).unwrap();
    other.listen(1).unwrap();
    assert_eq!(home.spawn().wait().code(), Some(1));
    assert!(home.log().contains("bind: address already in use"), "{}", home.log());
    assert!(home.log().contains("ss -tanp"), "what to do about it: {}", home.log());
    let home = home.with(&["--socket-reuse-port", "--socket-reuse-address"]);
    let _member = home.spawn();
    let began = Instant::now();
    while !home.log().contains("ready to serve client requests") {
        assert!(began.elapsed() < PATIENCE, "{}", home.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// An unresponsive client is pinged and then disconnected.
#[tokio::test]
async fn silent_clients_of_grpc_are_asked_and_given_up() {
    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    const PING: u8 = 6;
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path()).with(&["--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=1s"]);
    let (_member, _client) = home.start().await;
    let mut stream = TcpStream::connect(("127.0.0.1", home.client_port)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    stream.write_all(SETTINGS).unwrap();
    let mut frames = Vec::new();
    let mut head = [0; 9];
    loop {
        match stream.read_exact(&mut head) {
            Ok(()) => {}
            Err(error) if [ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset].contains(&error.kind()) => break,
            Err(error) => panic!("the connection stays open: {error}, {frames:?}"),
        }
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        stream.read_exact(&mut vec![0; length as usize]).unwrap();
        frames.push(head[3]);
    }
    assert!(frames.contains(&PING), "{frames:?}");
}

/// HAProxy's default `option httpchk` sends an OPTIONS request.
#[tokio::test]
async fn load_balancers_ask_for_options() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    let (_member, _client) = home.start().await;
    let mut stream = TcpStream::connect(("127.0.0.1", home.client_port)).unwrap();
    stream.write_all(b"OPTIONS / HTTP/1.0\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.0 200 OK\r\n") && answer.ends_with("\r\n\r\n"), "{answer}");
    let status = |port, line: &str| home.request(port, line, "", b"").split(' ').nth(1).unwrap().to_owned();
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
        assert_eq!([status(home.client_port, line), status(home.peer_port, line)], [client, peer], "{line}");
    }
}

/// A DNS lookup takes two and a half minutes here. It must not block requests, shutdown or the next startup.
#[tokio::test]
async fn silent_name_servers_hold_nothing_up() {
    if !is_apart("network::silent_name_servers_hold_nothing_up") {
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
    server.set_read_timeout(Some(PATIENCE)).unwrap();
    let home = Home::new(directory.path());
    let (mut member, _client) = home.start().await;
    let mut cluster = ClusterClient::connect(format!("http://127.0.0.1:{}", home.client_port)).await.unwrap();
    let peer_ur_ls = vec!["http://nobody.example:2380".to_owned()];
    cluster.member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: true }).await.unwrap();
    server.recv(&mut [0; 512]).expect("the name is looked up");
    put(&home).await;
    member.signal(Signal::SIGTERM);
    member.wait();
    let renamed = format!("--initial-cluster=a=http://nobody.example:{}", home.peer_port);
    let (_member, _client) = home.with(&[&renamed]).start().await;
}

#[tokio::test]
async fn a_slow_member_is_waited_for_as_long_as_the_flag_says() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path()).with(&["--raft-read-timeout=2m"]);
    let _member = home.start().await;
    let mut slow = TcpStream::connect(("127.0.0.1", home.peer_port)).unwrap();
    slow.write_all(b"GET /version HTTP/1.1\r\n").unwrap();
    tokio::time::sleep(Duration::from_secs(6)).await;
    slow.write_all(b"Host: h\r\nConnection: close\r\n\r\n").unwrap();
    let answer = std::io::read_to_string(slow).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}
