//! With `DETCD_EXPORT_ON_STOP`, a start that is interrupted or fails leaves a database for etcd.

use std::os::unix::process::ExitStatusExt as _;

use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::cluster_client::ClusterClient;
use nix::sys::signal::Signal;
use nix::sys::stat::Mode;

use crate::import::from_etcd_golden;
use crate::member::{Member, TestDir};

fn spawn(test_dir: &TestDir) -> Member {
    let mut command = test_dir.command();
    command.env("DETCD_EXPORT_ON_STOP", "true");
    Member::run(command)
}

fn assert_exported(test_dir: &TestDir) {
    assert!(test_dir.data_dir().join("member/snap/db").exists(), "{}", test_dir.log());
}

fn terminate(mut member: Member, test_dir: &TestDir) {
    member.signal(Signal::SIGTERM);
    assert_eq!(member.wait().signal(), Some(Signal::SIGTERM as i32), "{}", test_dir.log());
    assert_exported(test_dir);
}

#[tokio::test]
async fn signal_after_the_import_leaves_an_export() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = from_etcd_golden("killed", directory.path());
    // The member reads this file late in its boot, and blocks until the pipe has a writer.
    let (note, pipe) = (test_dir.data_dir().join("member/snap/README"), directory.path().join("pipe"));
    nix::unistd::mkfifo(&pipe, Mode::S_IRWXU).unwrap();
    std::fs::hard_link(&pipe, &note).unwrap();
    let mut member = spawn(&test_dir);
    let writer = std::fs::File::options().write(true).open(&pipe).unwrap();
    member.signal(Signal::SIGTERM);
    while member.is_running() && !test_dir.log().contains("received signal") {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    std::fs::remove_file(note).unwrap();
    drop(writer);
    assert_eq!(member.wait().signal(), Some(Signal::SIGTERM as i32), "{}", test_dir.log());
    assert_exported(&test_dir);
    test_dir.start().await;
}

#[tokio::test]
async fn start_that_fails_or_waits_for_a_peer_restores_the_export() {
    let directory = tempfile::tempdir().unwrap();
    let mut test_dir = TestDir::new(directory.path());
    let mut member = spawn(&test_dir);
    let mut client = test_dir.wait_until_serving(&mut member).await;
    // The initial corruption check skips an empty store.
    client.put(pb::PutRequest { key: "a".into(), ..Default::default() }).await.unwrap();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let add =
        pb::MemberAddRequest { peer_ur_ls: vec![format!("http://{}", silent.local_addr().unwrap())], is_learner: true };
    let mut cluster = ClusterClient::connect(format!("http://127.0.0.1:{}", test_dir.client_port)).await.unwrap();
    cluster.member_add(add).await.unwrap();
    terminate(member, &test_dir);

    test_dir.add_args(&["--max-learners=0"]);
    assert_eq!(spawn(&test_dir).wait().code(), Some(1), "{}", test_dir.log());
    assert_exported(&test_dir);

    std::fs::remove_file(directory.path().join("log")).unwrap();
    test_dir.add_args(&["--max-learners=1", "--feature-gates=InitialCorruptCheck=true"]);
    let member = spawn(&test_dir);
    test_dir.wait_for_log("starting initial corruption check").await;
    terminate(member, &test_dir);
}

#[tokio::test]
async fn unused_export_does_not_invalidate_the_saved_key_index() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = from_etcd_golden("killed", directory.path());
    let mut member = spawn(&test_dir);
    test_dir.wait_until_serving(&mut member).await;
    terminate(member, &test_dir);
    // Only a large store saves its index.
    let index = test_dir.data_dir().join("member/key-index");
    std::fs::write(&index, "").unwrap();
    test_dir.start().await;
    assert!(index.exists(), "{}", test_dir.log());
}
