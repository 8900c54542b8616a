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
use crate::member::{Home, Member, free_port};

const PATIENCE: Duration = Duration::from_secs(30);

/// Listeners that stand in for the other members of an initial cluster, and their `--initial-cluster` entries.
fn others(count: usize) -> (Vec<TcpListener>, String) {
    let listeners: Vec<TcpListener> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let ports = listeners.iter().map(|listener| listener.local_addr().unwrap().port());
    let urls: Vec<String> = ports.enumerate().map(|(i, port)| format!("o{i}=http://127.0.0.1:{port}")).collect();
    (listeners, urls.join(","))
}

/// Accepts a `GET /members` request.
fn asked(listener: &TcpListener) -> TcpStream {
    let (mut socket, _) = listener.accept().unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut head = [0; 12];
    socket.read_exact(&mut head).unwrap();
    assert_eq!(&head, b"GET /members");
    socket
}

#[tokio::test]
async fn a_member_asks_all_others_at_once_and_answers_them_meanwhile() {
    let directory = tempfile::tempdir().unwrap();
    let mut home = Home::new(directory.path());
    let (listeners, urls) = others(3);
    home.place(&format!("{},{urls}", home.in_cluster()), "new");
    let _member = home.spawn();
    // Every peer receives the request before any of them responds.
    let questions: Vec<TcpStream> = listeners.iter().map(asked).collect();
    let answer = home.get(home.peer_port, "/members");
    assert!(answer.starts_with("HTTP/1.1 503 ") && answer.ends_with("starts for the first time\n"), "{answer}");
    assert!(!home.data_dir().exists(), "it still waits for the others");
    for mut socket in questions {
        socket.write_all(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n").unwrap();
    }
    let began = Instant::now();
    while !home.get(home.peer_port, "/members").contains("\"peerURLs\"") {
        assert!(began.elapsed() < PATIENCE, "it does not go on: {}", home.log());
    }
}

#[test]
fn an_own_url_under_another_name_is_refused_without_a_question() {
    let directory = tempfile::tempdir().unwrap();
    let mut home = Home::new(directory.path());
    let (listeners, urls) = others(1);
    home.place(&format!("a=http://127.0.0.1:{},b={},{urls}", free_port(), home.peer_url()), "new");
    assert_eq!(home.spawn().wait().code(), Some(1), "{}", home.log());
    assert!(home.log().contains("but missing from --initial-advertise-peer-urls"), "{}", home.log());
    listeners[0].set_nonblocking(true).unwrap();
    assert!(listeners[0].accept().is_err(), "nobody was asked");
}

/// The third member's port is closed, as when the others restart without it.
#[tokio::test]
async fn two_of_three_serve_without_the_third() {
    let mut cluster = Cluster::of(3).await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    for node in &mut cluster.nodes[..2] {
        node.spawn();
    }
    for node in &mut cluster.nodes[..2] {
        node.serves().await;
    }
    // One of them may be elected before the other has noticed the quorum.
    let mut logs = cluster.nodes[..2].iter().map(|node| node.home.log());
    assert!(logs.any(|log| log.contains("shortening the first wait for a leader")), "{}", cluster.logs());
}

#[tokio::test]
async fn many_keys_are_loaded_from_a_file_after_a_clean_stop_and_from_their_rows_otherwise() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path()).with(&["--max-txn-ops", "1024"]);
    let (mut member, mut client) = home.start().await;
    let (file, mut keys) = (home.data_dir().join("member/key-index"), 0);
    let put = |number: usize| pb::PutRequest { key: format!("k{number}").into(), ..Default::default() };
    while keys <= IndexLoader::ROWS_MAX {
        let puts = (keys..keys + 1024).map(|number| pb::request_op::Request::RequestPut(put(number)));
        let success = puts.map(|put| pb::RequestOp { request: Some(put) }).collect();
        client.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
        keys += 1024;
    }
    let mut earlier = None;
    // The last restart finds the stale index file from the first stop.
    for (life, (signal, from)) in
        [(Signal::SIGTERM, "file"), (Signal::SIGKILL, "rows"), (Signal::SIGTERM, "rows")].into_iter().enumerate()
    {
        member.signal(signal);
        member.wait();
        assert_eq!(file.exists(), signal == Signal::SIGTERM, "{}", home.log());
        if file.exists() {
            std::fs::write(&file, earlier.get_or_insert_with(|| std::fs::read(&file).unwrap())).unwrap();
        }
        (member, client) = home.start().await;
        let loads =
            || Vec::from_iter(home.log().lines().filter(|line| line.contains("loaded the store")).map(str::to_owned));
        let began = Instant::now();
        while loads().len() < life + 2 && began.elapsed() < PATIENCE {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(loads()[life + 1].contains(&format!(r#""index_from":"{from}""#)), "{}", home.log());
        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), count_only: true, ..Default::default() };
        assert_eq!(client.range(all).await.unwrap().into_inner().count, keys as i64);
        client.put(put(keys)).await.unwrap();
        keys += 1;
    }
}

/// Spawns a member with `NOTIFY_SOCKET` set to `socket`.
fn notifying(home: &Home, socket: impl AsRef<OsStr>) -> Member {
    let mut command = home.command();
    command.env("NOTIFY_SOCKET", socket);
    Member::run(command)
}

/// Starts a member and returns its readiness notification.
fn notified(manager: &UnixDatagram, name: &OsStr) -> String {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    let _member = notifying(&home, name);
    heard_until(manager, "READY=1").pop().unwrap()
}

/// Receives messages up to and including the first that contains `last`.
fn heard_until(manager: &UnixDatagram, last: &str) -> Vec<String> {
    manager.set_read_timeout(Some(PATIENCE)).unwrap();
    let (mut heard, mut message) = (Vec::<String>::new(), [0; 256]);
    while !heard.last().is_some_and(|text| text.contains(last)) {
        let length = manager.recv(&mut message).unwrap_or_else(|error| panic!("no {last} in {heard:?}: {error}"));
        heard.push(String::from_utf8_lossy(&message[..length]).into_owned());
        assert!(heard.len() < 500, "no {last} in {heard:?}");
    }
    heard
}

#[test]
fn the_service_manager_follows_a_member_from_its_start_to_its_end() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let port = free_port;
    let mut homes = [0, 1].map(|at| Home::of_cluster(directories[at].path(), &format!("m{at}"), port(), port()));
    let cluster = homes.each_ref().map(Home::in_cluster).join(",");
    homes.iter_mut().for_each(|home| home.place(&cluster, "new"));
    let path = directories[0].path().join("manager");
    let (manager, mut command) = (UnixDatagram::bind(&path).unwrap(), homes[0].command());
    command.env("NOTIFY_SOCKET", path).env("WATCHDOG_USEC", "400000");
    let member = Member::run(command);
    let alone = heard_until(&manager, "STATUS=waiting for more than half of the voters\nEXTEND_TIMEOUT_USEC=");
    assert!(!alone.concat().contains("READY"), "{alone:?}");
    let other = homes[1].spawn();
    heard_until(&manager, "READY=1");
    drop(other);
    for _ in 0..3 {
        assert!(!heard_until(&manager, "WATCHDOG=1").concat().contains("EXTEND"));
    }
    member.signal(Signal::SIGTERM);
    heard_until(&manager, "STOPPING=1");
}

#[test]
fn the_service_manager_is_told_wherever_it_listens() {
    let name = format!("detcd-test-{}", std::process::id());
    let abstracted = SocketAddr::from_abstract_name(&name).unwrap();
    let manager = UnixDatagram::bind_addr(&abstracted).unwrap();
    assert_eq!(notified(&manager, OsStr::new(&format!("@{name}"))), "READY=1\n");
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(OsStr::from_bytes(b"a b\n@'\xff"));
    let manager = UnixDatagram::bind(&path).unwrap();
    assert_eq!(notified(&manager, path.as_os_str()), "READY=1\n");
}

#[tokio::test]
async fn a_service_manager_that_cannot_be_told_is_a_warning() {
    let long = format!("/{}", "x".repeat(200));
    for name in ["/nonexistent/notify", "@nobody-listens-here", long.as_str()] {
        let directory = tempfile::tempdir().unwrap();
        let home = Home::new(directory.path());
        let mut member = notifying(&home, name);
        home.serves(&mut member).await;
        let began = Instant::now();
        while !home.log().contains("failed to notify systemd for readiness") {
            assert!(began.elapsed() < PATIENCE, "{}", home.log());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(member.is_running());
    }
}

#[tokio::test]
async fn a_data_directory_that_is_open_to_others_gets_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    drop(home.start().await);
    assert!(!home.log().contains("check file permission"), "{}", home.log());
    std::fs::set_permissions(home.data_dir(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    drop(home.start().await);
    assert!(home.log().contains("has the mode 755"), "{}", home.log());
}
