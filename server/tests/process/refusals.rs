//! Startup errors distinguish obstacles from corruption, and give the path and the remedy.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::Path;

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;

use crate::import::from_etcd_golden;
use crate::member::{Member, TestDir};

/// The ID of the `nobody` user and group on all relevant systems.
const NOBODY: u32 = 65_534;

/// Starts a member, writes a key, and stops the member.
async fn run_and_stop(test_dir: &TestDir) {
    let (mut member, mut client) = test_dir.start().await;
    client.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    member.signal(Signal::SIGTERM);
    member.wait();
}

/// Waits for a refused start, and returns the error and hint of its fatal log line.
fn fatal_error(test_dir: &TestDir, mut member: Member) -> (String, String) {
    assert_eq!(member.wait().code(), Some(1), "{}", test_dir.log());
    let log = test_dir.log();
    let last = log.lines().rfind(|line| line.contains("\"level\":\"fatal\"")).expect("a fatal log line");
    let line: serde_json::Value = serde_json::from_str(last).unwrap();
    let text = |name: &str| line[name].as_str().unwrap_or_default().to_owned();
    (text("error"), text("hint"))
}

/// Starts a member as an unprivileged user: `nobody`, if the test runs as root.
fn spawn_as_nobody(test_dir: &TestDir) -> Member {
    let mut command = test_dir.command();
    if fs::metadata("/proc/self").unwrap().uid() == 0 {
        command.uid(NOBODY).gid(NOBODY);
    }
    Member::run(command)
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Recursively makes a directory accessible to all users.
fn make_world_accessible(path: &Path) {
    let is_directory = path.is_dir();
    set_mode(path, if is_directory { 0o777 } else { 0o666 });
    if is_directory {
        fs::read_dir(path).unwrap().for_each(|entry| make_world_accessible(&entry.unwrap().path()));
    }
}

/// A directory copied or restored as root and then used by a service user is not corrupt, and must not be reported as
/// corrupt.
#[tokio::test]
async fn permission_errors_are_not_reported_as_corruption() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    run_and_stop(&test_dir).await;
    let data = test_dir.data_dir();
    set_mode(directory.path(), 0o777);
    for inaccessible in [
        "",
        "member",
        "member/wal",
        "member/lmdb",
        "member/lmdb/data.mdb",
        "member/wal/0000000000000000-0000000000000000.wal",
        "member/lock",
    ] {
        make_world_accessible(&data);
        let path = data.join(inaccessible);
        set_mode(&path, 0);
        let (error, hint) = fatal_error(&test_dir, spawn_as_nobody(&test_dir));
        assert!(
            error.contains(&format!("{}: ", path.display().to_string().trim_end_matches('/'))),
            "{inaccessible}: {error}"
        );
        assert!(error.contains("Permission denied") && !error.contains("corrupt"), "{inaccessible}: {error}");
        assert!(hint.starts_with("no data is corrupt") && hint.contains("chown"), "{inaccessible}: {hint}");
    }
    make_world_accessible(&data);
    let mut member = spawn_as_nobody(&test_dir);
    test_dir.wait_until_serving(&mut member).await;
}

#[tokio::test]
async fn file_in_place_of_wal_directory_is_reported_as_corruption() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    run_and_stop(&test_dir).await;
    let wal = test_dir.data_dir().join("member/wal");
    fs::rename(&wal, directory.path().join("elsewhere")).unwrap();
    fs::write(&wal, "no directory").unwrap();
    let (error, hint) = fatal_error(&test_dir, test_dir.spawn());
    assert_eq!(error, format!("data directory is corrupt: {}: not a directory", wal.display()));
    assert!(hint.starts_with("the path exists but is not a directory"), "{hint}");
}

/// etcdutl restores a directory with its own WAL, which `--wal-dir` would shadow with the WAL from before the restore.
#[tokio::test]
async fn restored_directory_is_not_combined_with_an_older_wal() {
    let directory = tempfile::tempdir().unwrap();
    let external_wal = directory.path().join("wal");
    let flag = format!("--wal-dir={}", external_wal.display());
    let test_dir = from_etcd_golden("restored", directory.path()).with_args(&[&flag]);
    let internal_wal = test_dir.data_dir().join("member/wal");
    let names = |path: &Path| fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>();
    let before = names(&internal_wal);
    let other = from_etcd_golden("killed", &directory.path().join("other"));
    fs::rename(other.data_dir().join("member/wal"), &external_wal).unwrap();
    let (error, hint) = fatal_error(&test_dir, test_dir.spawn());
    assert!(error.contains("a WAL (member/wal), and --wal-dir contains another WAL"), "{error}");
    assert!(hint.contains("restored") && hint.contains("start without --wal-dir"), "{hint}");

    fs::remove_dir_all(&external_wal).unwrap();
    let (error, hint) = fatal_error(&test_dir, test_dir.spawn());
    assert!(error.contains("its WAL in member/wal, but --wal-dir points to a directory without"), "{error}");
    assert!(hint.contains("start without --wal-dir"), "{hint}");
    assert!(
        !test_dir.data_dir().join("member/lmdb").exists() && names(&internal_wal) == before,
        "the directory is unchanged"
    );

    // A symlink to the same directory is not a second WAL.
    symlink(&internal_wal, &external_wal).unwrap();
    let (_member, _client) = test_dir.start().await;
}

#[tokio::test]
async fn directory_with_both_stores_is_rejected_with_a_hint() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    run_and_stop(&test_dir).await;
    let etcd = from_etcd_golden("killed", &directory.path().join("other")).data_dir().join("member/snap/db");
    fs::copy(etcd, test_dir.data_dir().join("member/snap/db")).unwrap();
    let (error, hint) = fatal_error(&test_dir, test_dir.spawn());
    assert!(error.contains("two stores: member/lmdb (detcd) and member/snap/db (etcd)"), "{error}");
    assert!(hint.contains("move it away, or restore it"), "{hint}");
}
