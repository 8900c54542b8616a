//! End-to-end tests of the real binary: kills under load, signals, rejected startups and bad input.
//!
//! `KILLS=200 cargo test -p detcd-server --test process` runs the long kill tests; the default is a small sample.
#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod auth;
mod cluster;
mod compaction;
mod compression;
mod descriptors;
mod disclosure;
mod discovery;
mod disks;
mod embedded;
mod foreign;
mod formats;
mod gateway;
mod half_close;
mod http2;
mod import;
mod large_replies;
mod lease;
mod listeners;
mod load;
mod locks;
mod maintenance;
mod member;
mod memory_budget;
mod memory_limit;
mod monitoring;
mod network;
mod overload;
mod peer_links;
mod proxy;
mod quota;
mod reads;
mod refusals;
mod rollback;
mod settings;
mod signals;
mod startup;
mod store_damage;
mod tls;
mod traces;
mod watch;

use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;
use tonic::Code;

use crate::load::Load;
use crate::member::TestDir;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_under_load_lose_no_acknowledged_writes() {
    let kills: u32 = std::env::var("KILLS").ok().and_then(|kills| kills.parse().ok()).unwrap_or(6);
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let mut load = Load::default();
    for round in 0..kills {
        let (mut member, client) = test_dir.start().await;
        load.check(&client).await;
        // Vary the kill time from just after startup to the middle of a batch commit.
        let duration = Duration::from_millis(5 + u64::from(round * 37 % 250));
        load.run(&client, duration, || member.signal(Signal::SIGKILL)).await;
        assert_eq!(member.wait().signal(), Some(9));
    }
    let (_member, client) = test_dir.start().await;
    load.check(&client).await;
    assert!(load.acknowledged() > u64::from(kills) * 10, "too little load to prove anything");
    println!("{kills} kills, {} acknowledged writes, none lost", load.acknowledged());
}

#[tokio::test]
async fn member_exits_with_received_signal_and_keeps_its_data() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    for (earlier_starts, signal) in [Signal::SIGTERM, Signal::SIGINT].into_iter().enumerate() {
        let (mut member, mut client) = test_dir.start().await;
        // The first response may arrive before the line is logged.
        let is_logged = (0..200).any(|_| {
            std::thread::sleep(Duration::from_millis(5));
            test_dir.log().matches("ready to serve client requests").count() > earlier_starts
        });
        assert!(is_logged, "{}", test_dir.log());
        let value = signal.as_str();
        client.put(pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() }).await.unwrap();
        member.signal(signal);
        assert_eq!(member.wait().signal(), Some(signal as i32), "{}", test_dir.log());
        let (_member, mut client) = test_dir.start().await;
        let response = client.range(pb::RangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
        assert_eq!(response.into_inner().kvs[0].value, value);
    }
}

#[tokio::test]
async fn second_process_on_same_data_dir_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut client) = test_dir.start().await;
    let other_home = tempfile::tempdir().unwrap();
    let other = TestDir::new(other_home.path());
    let mut command = other.command();
    let status = command.arg("--data-dir").arg(test_dir.data_dir()).status().unwrap();
    assert_eq!(status.code(), Some(1), "{}", other.log());
    assert!(other.log().contains("lock"), "{}", other.log());
    client.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
}

#[tokio::test]
async fn bad_requests_get_etcd_errors_and_member_keeps_serving() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, client) = test_dir.start().await;
    let mut client = client.max_encoding_message_size(64 << 20);
    let put = |key: &str, bytes: usize| pb::PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; bytes].into(),
        ..Default::default()
    };
    let code_and_message = |status: tonic::Status| (status.code(), status.message().to_owned());

    let error = code_and_message(client.put(put("", 1)).await.unwrap_err());
    assert_eq!(error, (Code::InvalidArgument, "etcdserver: key is not provided".to_owned()));
    let error = code_and_message(client.put(put("k", 1_600_000)).await.unwrap_err());
    assert_eq!(error, (Code::InvalidArgument, "etcdserver: request is too large".to_owned()));
    let error = code_and_message(client.put(put("k", 3 << 20)).await.unwrap_err());
    assert_eq!(error.0, Code::ResourceExhausted);
    assert!(error.1.starts_with("grpc: received message larger than max ("), "{}", error.1);
    let error = code_and_message(client.put(pb::PutRequest { lease: 7, ..put("k", 1) }).await.unwrap_err());
    assert_eq!(error, (Code::NotFound, "etcdserver: requested lease not found".to_owned()));
    let error =
        code_and_message(client.compact(pb::CompactionRequest { revision: 9, physical: false }).await.unwrap_err());
    assert_eq!(error, (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision".to_owned()));

    let response = client.put(put("k", 1)).await.unwrap().into_inner();
    assert_eq!(response.header.unwrap().revision, 2, "rejected requests create no revision");
}

/// After a snapshot, the state of the first entries exists only in the store.
#[tokio::test]
async fn missing_store_is_not_replaced_by_an_empty_one() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path()).with_args(&["--snapshot-count=10"]);
    let (mut member, mut client) = test_dir.start().await;
    let wal_dir = test_dir.data_dir().join("member/wal");
    let snap = test_dir.data_dir().join("member/snap");
    for round in 0..2000 {
        client.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
        if std::fs::read_dir(&snap).is_ok_and(|files| files.count() > 2) {
            break;
        }
        assert!(round < 1999, "no snapshot was taken");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    member.signal(Signal::SIGTERM);
    member.wait();
    let store = test_dir.data_dir().join("member/lmdb");
    std::fs::remove_dir_all(&store).unwrap();
    let files = std::fs::read_dir(&wal_dir).unwrap().count();
    for _ in 0..2 {
        let status = test_dir.command().status().unwrap();
        assert_eq!(status.code(), Some(1), "{}", test_dir.log());
        assert!(
            test_dir.log().contains("the store is missing, and the WAL begins only after entry"),
            "{}",
            test_dir.log()
        );
        assert!(!store.exists(), "a rejected startup created a store");
    }
    assert_eq!(std::fs::read_dir(&wal_dir).unwrap().count(), files);
}

/// Covers the requests that a web page can send cross-origin without a CORS preflight.
#[tokio::test]
async fn non_grpc_requests_do_not_reach_grpc_services() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, mut client) = test_dir.start().await;
    let put = b"\0\0\0\0\x09\x0a\x04csrf\x12\x01w";
    for content_type in ["text/plain", "application/grpc"] {
        let headers = format!("Content-Type: {content_type}\r\nOrigin: http://evil.example\r\n");
        let response = test_dir.request(test_dir.client_port, "POST /etcdserverpb.KV/Put", &headers, put);
        assert!(response.starts_with("HTTP/1.1 404 Not Found"), "{response}");
    }
    let endpoint =
        tonic::transport::Endpoint::from_shared(format!("http://127.0.0.1:{}", test_dir.client_port)).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let send = |method: &str, path: &str, content_type: &str| {
        let body = tonic::body::Body::new(http_body_util::Full::new(bytes::Bytes::from_static(put)));
        let request = http::Request::builder().method(method).uri(path).header("content-type", content_type);
        tower::ServiceExt::oneshot(channel.clone(), request.body(body).unwrap())
    };
    // The expected responses are those of etcd 3.7.5.
    for method in ["GET", "PUT", "DELETE", "OPTIONS"] {
        let response = send(method, "/etcdserverpb.KV/Put", "application/grpc").await.unwrap();
        assert_eq!(response.status(), 405, "{method}");
        let status = tonic::Status::from_header_map(response.headers()).unwrap();
        let expected = format!("Received a HEADERS frame with :method {method:?} which should be POST");
        assert_eq!((status.code(), status.message()), (Code::Internal, &*expected));
    }
    for content_type in ["text/plain", "application/grpc-web", "application/grpcx", "Application/grpc"] {
        let response = send("POST", "/etcdserverpb.KV/Put", content_type).await.unwrap();
        assert_eq!(response.status(), 415, "{content_type}");
        let status = tonic::Status::from_header_map(response.headers()).unwrap();
        let expected = format!("invalid gRPC request content-type {content_type:?}");
        assert_eq!((status.code(), status.message()), (Code::InvalidArgument, &*expected));
    }
    for content_type in ["application/grpc+proto", "application/grpc+", "application/grpc;charset=utf-8"] {
        let response = send("POST", "/etcdserverpb.KV/Range", content_type).await.unwrap();
        assert_eq!(response.status(), 200, "{content_type}");
    }
    let unknown = send("POST", "/etcdserverpb.Nothing/Put", "application/grpc").await.unwrap();
    let status = tonic::Status::from_header_map(unknown.headers()).unwrap();
    assert_eq!((status.code(), status.message()), (Code::Unimplemented, "unknown service etcdserverpb.Nothing"));
    let range = client.range(pb::RangeRequest { key: "csrf".into(), ..Default::default() }).await.unwrap();
    assert_eq!(range.into_inner().count, 0);
}

#[tokio::test]
async fn http_endpoints_match_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, _client) = test_dir.start().await;
    // The cluster version is set shortly after the member is ready.
    let has_version = (0..100).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        test_dir.get(test_dir.client_port, "/version").contains("\"etcdcluster\":\"3.7.0\"")
    });
    assert!(has_version);
    for port in [test_dir.client_port, test_dir.peer_port] {
        let response = test_dir.get(port, "/version");
        assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
        assert!(response.ends_with(r#"{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}"#), "{response}");
    }
    assert!(test_dir.get(test_dir.client_port, "/health").ends_with("\r\n\r\n{\"health\":\"true\",\"reason\":\"\"}"));
    assert!(test_dir.get(test_dir.client_port, "/livez").ends_with("\r\n\r\nok\n"));
    let verbose = test_dir.get(test_dir.client_port, "/readyz?verbose&exclude=non_learner");
    assert!(
        verbose.ends_with("[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\nok\n"),
        "{verbose}"
    );
    assert!(test_dir.get(test_dir.client_port, "/nothing").contains("404 page not found"));
    let metrics = test_dir.get(test_dir.client_port, "/metrics");
    assert!(
        metrics.contains("\netcd_server_has_leader 1\n") && metrics.contains("etcd_bootstrap_ready_seconds 0."),
        "{metrics}"
    );
}

#[test]
fn rejected_startup_logs_cause_and_writes_only_a_counter() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let status = test_dir.command().arg("--no-such-flag").status().unwrap();
    assert_eq!(status.code(), Some(2));
    assert!(test_dir.log().contains("flag provided but not defined: -no-such-flag"), "{}", test_dir.log());
    let status = test_dir.command().arg("--initial-cluster=b=http://127.0.0.1:1").status().unwrap();
    assert_eq!(status.code(), Some(1));
    assert!(test_dir.log().contains("couldn't find local name"), "{}", test_dir.log());
    assert!(!test_dir.data_dir().exists(), "a rejected startup created the data directory");
    let counters = std::fs::read_to_string(directory.path().join("data.boot.json")).unwrap();
    assert!(counters.contains("bootstrap_errors"), "{counters}");
}

#[tokio::test]
async fn corrupt_wal_is_reported_and_left_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (mut member, mut client) = test_dir.start().await;
    for _ in 0..20 {
        client
            .put(pb::PutRequest { key: "k".into(), value: vec![7; 1000].into(), ..Default::default() })
            .await
            .unwrap();
    }
    member.signal(Signal::SIGKILL);
    member.wait();
    let path = test_dir.data_dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[9_000] ^= 0x40;
    std::fs::write(&path, &bytes).unwrap();
    let status = test_dir.spawn().wait();
    assert_eq!(status.code(), Some(1));
    let log = test_dir.log();
    assert!(log.contains("0000000000000000-0000000000000000.wal") && log.contains("crc mismatch"), "{log}");
    assert_eq!(std::fs::read(&path).unwrap(), bytes, "a corrupt WAL must not be modified");
}

#[tokio::test]
async fn serving_member_disables_transparent_huge_pages() {
    let directory = tempfile::tempdir().unwrap();
    let (member, _client) = TestDir::new(directory.path()).start().await;
    let status = std::fs::read_to_string(format!("/proc/{}/status", member.id())).unwrap();
    assert!(!status.contains("THP_enabled:\t1"), "{status}");
}

/// A response of several megabytes is sent in chunks. The client must still see one message, even with concurrent
/// requests on one connection or after cancelling one midway.
#[tokio::test]
async fn large_range_responses_arrive_intact() {
    const KEYS: i64 = 400;
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let (_member, client) = test_dir.start().await;
    let mut client = client.max_decoding_message_size(64 << 20);
    for number in 0..KEYS {
        let value = vec![b'a' + (number % 26) as u8; 10_000 + number as usize].into();
        client
            .put(pb::PutRequest { key: format!("large-{number:03}").into(), value, ..Default::default() })
            .await
            .unwrap();
    }
    let all = pb::RangeRequest { key: "large-".into(), range_end: "large.".into(), ..Default::default() };
    // A message is counted once, when sending starts.
    let sent = || {
        let is_range_counter =
            |line: &&str| line.starts_with("grpc_server_msg_sent_total{") && line.contains(r#"="Range""#);
        let metrics = test_dir.get(test_dir.client_port, "/metrics");
        let sent =
            metrics.lines().find(is_range_counter).and_then(|line| line.split(' ').next_back()).expect("a counter");
        sent.parse::<u64>().expect("a number")
    };
    let before = sent();
    let requests = (0..4).map(|_| {
        let (mut client, all) = (client.clone(), all.clone());
        tokio::spawn(async move { client.range(all).await.unwrap().into_inner() })
    });
    for request in requests.collect::<Vec<_>>() {
        let response = request.await.unwrap();
        assert_eq!((response.count, response.more, response.kvs.len() as i64), (KEYS, false, KEYS));
        assert_eq!(response.header.unwrap().revision, 1 + KEYS);
        for (pair, number) in response.kvs.iter().zip(0..) {
            assert_eq!((pair.key.as_ref(), pair.mod_revision), (format!("large-{number:03}").as_bytes(), 2 + number));
            assert_eq!(pair.value.len(), 10_000 + number as usize);
        }
    }
    assert_eq!(sent(), before + 4);
    let cancelled = tokio::time::timeout(Duration::from_millis(3), client.clone().range(all.clone())).await;
    drop(cancelled);
    let response = client.range(all).await.unwrap().into_inner();
    assert_eq!(response.kvs.len() as i64, KEYS);
}
