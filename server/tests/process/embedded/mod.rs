//! Tests of members that run inside the test process.

mod faults;
mod host;
mod removal;

use detcd_embed::proto::etcdserverpb as pb;
use detcd_embed::proto::etcdserverpb::kv_client::KvClient;
use detcd_embed::{Config, ErrorKind, Server, TestCluster};
use tonic::Status;
use tracing_subscriber::layer::{Context, SubscriberExt as _};

async fn put(server: &Server, key: &str) -> Result<i64, Status> {
    let request = pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
    Ok(KvClient::new(server.channel()).put(request).await?.into_inner().header.unwrap().revision)
}

/// The keys in this member's own store.
async fn keys(server: &Server) -> Vec<String> {
    let request =
        pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), serializable: true, ..Default::default() };
    let response = KvClient::new(server.channel()).range(request).await.unwrap().into_inner();
    response.kvs.iter().map(|pair| String::from_utf8(pair.key.to_vec()).unwrap()).collect()
}

fn config(directory: &tempfile::TempDir) -> Config {
    let url = |name| format!("unix://{}/{name}", directory.path().display());
    Config::new(directory.path().join("data")).client_url(&url("client")).peer_url(&url("peer"))
}

#[tokio::test]
async fn acknowledged_writes_survive_shutdown_kill_and_drop() {
    let (directory, mut acknowledged) = (tempfile::tempdir().unwrap(), Vec::new());
    for round in 0..7 {
        let server = Server::start(&config(&directory)).unwrap();
        server.ready().await.unwrap();
        let stored = keys(&server).await;
        assert!(acknowledged.iter().all(|key| stored.contains(key)), "round {round}");
        put(&server, &round.to_string()).await.unwrap();
        acknowledged.push(round.to_string());
        match round % 3 {
            0 => server.shutdown().await.unwrap(),
            1 => server.kill().await.unwrap(),
            _ => continue,
        }
        assert_eq!(server.ready().await.unwrap_err().kind(), ErrorKind::Stopped);
        assert!(put(&server, "late").await.is_err());
    }
}

#[tokio::test]
async fn startup_errors_are_returned_and_spare_other_members() {
    let (directory, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let error = Server::start(&config(&directory).flag("no-such-flag", "1")).unwrap_err();
    assert!(error.kind() == ErrorKind::Config && error.to_string().contains("no-such-flag"), "{error}");
    let first = Server::start(&config(&directory)).unwrap();
    first.ready().await.unwrap();
    let same_data = config(&other).flag("data-dir", directory.path().join("data"));
    for (config, cause) in [(config(&directory), "address already in use"), (same_data, "lock")] {
        let error = Server::start(&config).unwrap().ready().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Failed && error.to_string().contains(cause), "{error}");
    }
    put(&first, "a").await.unwrap();
}

#[tokio::test]
async fn panic_in_a_background_task_stops_only_its_member() {
    /// Nothing waits for the auto-compaction task, and no other member in this process runs one.
    struct PanicInAutoCompaction;

    impl<S: tracing::Subscriber> tracing_subscriber::Layer<S> for PanicInAutoCompaction {
        fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
            assert!(!event.metadata().target().ends_with("auto_compact"), "injected bug");
        }
    }

    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(PanicInAutoCompaction)).unwrap();
    let (directory, other) = (tempfile::tempdir().unwrap(), TestCluster::start(1).await.unwrap());
    let server = Server::start(&config(&directory)).unwrap();
    put(&server, "a").await.unwrap();
    drop(server);
    let server = Server::start(&config(&directory).flag("auto-compaction-retention", "1s")).unwrap();
    let error = tokio::time::timeout(std::time::Duration::from_mins(1), server.stopped()).await.unwrap().unwrap_err();
    assert!(error.kind() == ErrorKind::Panicked && error.to_string().contains("injected bug"), "{error}");
    put(other.member(0), "b").await.unwrap();
    assert_eq!(keys(&Server::start(&config(&directory)).unwrap()).await, ["a"]);
}

#[tokio::test]
async fn zeroed_leaf_page_is_repaired_without_crashing_the_host() {
    use std::os::unix::fs::FileExt as _;
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(&config(&directory)).unwrap();
    server.ready().await.unwrap();
    for number in 0..60 {
        put(&server, &format!("key-{number:.<300}")).await.unwrap();
    }
    server.shutdown().await.unwrap();
    let path = directory.path().join("data/member/lmdb/data.mdb");
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    for (page, number) in std::fs::read(&path).unwrap().chunks(4096).zip(0..256) {
        if page.windows(6).any(|window| window == b"key-30") {
            file.write_all_at(&[0; 4096], number * 4096).unwrap();
        }
    }
    let server = Server::start(&config(&directory)).unwrap();
    server.ready().await.unwrap();
    assert_eq!(keys(&server).await.len(), 60);
    assert!(directory.path().join("data/member/corrupt.mdb").exists());
}
