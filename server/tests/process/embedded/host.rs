//! What a member must leave alone in the process that it shares.

use std::fs;
use std::path::Path;
use std::process::Command;

use detcd_common::log::{Format, Log, Severity};
use detcd_embed::proto::etcdserverpb as pb;
use detcd_embed::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use detcd_embed::{Server, TestCluster};
use tracing_subscriber::layer::SubscriberExt as _;

use super::{config, keys, put};

/// Returns true in a process that runs only the calling test, with its own `TMPDIR`. Otherwise runs such a process.
fn is_alone() -> bool {
    if std::env::var_os("IS_ALONE").is_some() {
        return true;
    }
    let (mut command, directory) = (Command::new(std::env::current_exe().unwrap()), tempfile::tempdir().unwrap());
    command.args(["--exact", std::thread::current().name().unwrap()]).env("IS_ALONE", "1");
    let output = command.env("TMPDIR", directory.path()).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(stdout.contains(" 1 passed"), "{stdout}");
    false
}

async fn defragment(server: &Server) {
    MaintenanceClient::new(server.channel()).defragment(pb::DefragmentRequest {}).await.unwrap();
}

fn names(directory: &Path) -> Vec<std::ffi::OsString> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name()).collect()
}

fn bytes_below(path: &Path) -> u64 {
    let own = path.metadata().map_or(0, |metadata| metadata.len());
    own + fs::read_dir(path).into_iter().flatten().map(|entry| bytes_below(&entry.unwrap().path())).sum::<u64>()
}

#[tokio::test]
async fn child_processes_inherit_no_file() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(&config(&directory)).unwrap();
    for key in ["before", "after"] {
        put(&server, key).await.unwrap();
        let listing = Command::new("ls").args(["-l", "/proc/self/fd"]).output().unwrap();
        let listing = String::from_utf8(listing.stdout).unwrap();
        assert!(listing.contains("pipe") && !listing.contains(directory.path().to_str().unwrap()), "{listing}");
        defragment(&server).await;
    }
}

#[tokio::test]
async fn nothing_is_left_beside_the_data_dir() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(&config(&directory)).unwrap();
    server.ready().await.unwrap();
    server.shutdown().await.unwrap();
    assert_eq!(names(directory.path()), ["data"]);
}

#[tokio::test]
async fn relative_paths_survive_a_change_of_the_working_directory() {
    if !is_alone() {
        return;
    }
    let (directory, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    std::env::set_current_dir(&directory).unwrap();
    let server = Server::start(&config(&directory).flag("data-dir", "data").client_url("unix://socket:1")).unwrap();
    server.ready().await.unwrap();
    std::env::set_current_dir(&other).unwrap();
    fs::write("socket:1", "a file of the host").unwrap();
    put(&server, "a").await.unwrap();
    defragment(&server).await;
    server.shutdown().await.unwrap();
    assert_eq!(names(other.path()), ["socket:1"]);
    assert_eq!(keys(&Server::start(&config(&directory)).unwrap()).await, ["a"]);
}

#[tokio::test]
async fn empty_test_cluster_takes_little_disk_space() {
    if !is_alone() {
        return;
    }
    let cluster = TestCluster::start(3).await.unwrap();
    put(cluster.member(0), "a").await.unwrap();
    let bytes = bytes_below(&std::env::temp_dir());
    assert!((1 << 20..24 << 20).contains(&bytes), "{bytes}");
}

#[tokio::test]
async fn every_log_event_names_its_member() {
    if !is_alone() {
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    let log = Log::new(Severity::Info, Format::Json, Box::new(file.reopen().unwrap()));
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(log)).unwrap();
    let cluster = TestCluster::start(2).await.unwrap();
    defragment(cluster.member(1)).await;
    drop(cluster);
    let text = fs::read_to_string(file.path()).unwrap();
    for line in text.lines() {
        assert!(line.contains(r#""local-member-name":"m"#), "{line}");
    }
    let line = text.lines().find(|line| line.contains("finished defragmenting")).unwrap();
    assert!(line.contains(r#""local-member-name":"m1""#), "{line}");
}
