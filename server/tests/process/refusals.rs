//! Startup errors distinguish obstacles from corruption, and give the path and the remedy.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::Path;

use detcd_proto::etcdserverpb as pb;
use nix::sys::signal::Signal;

use crate::import::home_of;
use crate::member::{Home, Member};

/// The ID of the `nobody` user and group on all relevant systems.
const NOBODY: u32 = 65_534;

/// Starts a member, writes a key, and stops the member.
async fn stopped(home: &Home) {
    let (mut member, mut client) = home.start().await;
    client.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    member.signal(Signal::SIGTERM);
    member.wait();
}

/// Waits for a refused start, and returns the error and hint of its fatal log line.
fn refusal(home: &Home, mut member: Member) -> (String, String) {
    assert_eq!(member.wait().code(), Some(1), "{}", home.log());
    let log = home.log();
    let last = log.lines().rfind(|line| line.contains("\"level\":\"fatal\"")).expect("a last word");
    let line: serde_json::Value = serde_json::from_str(last).unwrap();
    let text = |name: &str| line[name].as_str().unwrap_or_default().to_owned();
    (text("error"), text("hint"))
}

/// Starts a member as an unprivileged user: `nobody`, if the test runs as root.
fn spawn_as_nobody(home: &Home) -> Member {
    let mut command = home.command();
    if fs::metadata("/proc/self").unwrap().uid() == 0 {
        command.uid(NOBODY).gid(NOBODY);
    }
    Member::run(command)
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Recursively makes a directory accessible to all users.
fn open_up(path: &Path) {
    let is_directory = path.is_dir();
    set_mode(path, if is_directory { 0o777 } else { 0o666 });
    if is_directory {
        fs::read_dir(path).unwrap().for_each(|entry| open_up(&entry.unwrap().path()));
    }
}

/// A directory copied or restored as root and then used by a service user is not corrupt, and must not be reported as
/// corrupt.
#[tokio::test]
async fn what_the_user_may_not_use_is_not_called_damaged() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    stopped(&home).await;
    let data = home.data_dir();
    set_mode(directory.path(), 0o777);
    for barred in [
        "",
        "member",
        "member/wal",
        "member/lmdb",
        "member/lmdb/data.mdb",
        "member/wal/0000000000000000-0000000000000000.wal",
        "member/lock",
    ] {
        open_up(&data);
        let path = data.join(barred);
        set_mode(&path, 0);
        let (error, hint) = refusal(&home, spawn_as_nobody(&home));
        assert!(
            error.contains(&format!("{}: ", path.display().to_string().trim_end_matches('/'))),
            "{barred}: {error}"
        );
        assert!(error.contains("Permission denied") && !error.contains("damaged"), "{barred}: {error}");
        assert!(hint.starts_with("nothing is damaged") && hint.contains("chown"), "{barred}: {hint}");
    }
    open_up(&data);
    let mut member = spawn_as_nobody(&home);
    home.serves(&mut member).await;
}

#[tokio::test]
async fn what_is_damaged_is_called_so() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    stopped(&home).await;
    let wal = home.data_dir().join("member/wal");
    fs::rename(&wal, directory.path().join("elsewhere")).unwrap();
    fs::write(&wal, "no directory").unwrap();
    let (error, hint) = refusal(&home, home.spawn());
    assert_eq!(error, format!("data directory is damaged: {}: not a directory", wal.display()));
    assert!(hint.starts_with("something else lies where a directory belongs"), "{hint}");
}

/// etcdutl restores a directory with its own WAL, which `--wal-dir` would shadow with the WAL from before the restore.
#[tokio::test]
async fn a_restored_directory_is_not_mixed_with_an_older_log() {
    let directory = tempfile::tempdir().unwrap();
    let apart = directory.path().join("wal");
    let flag = format!("--wal-dir={}", apart.display());
    let home = home_of("restored", directory.path()).with(&[&flag]);
    let inner = home.data_dir().join("member/wal");
    let names = |path: &Path| fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>();
    let before = names(&inner);
    let other = home_of("killed", &directory.path().join("other"));
    fs::rename(other.data_dir().join("member/wal"), &apart).unwrap();
    let (error, hint) = refusal(&home, home.spawn());
    assert!(error.contains("a log of its own (member/wal), and --wal-dir names another log"), "{error}");
    assert!(hint.contains("restored") && hint.contains("start without --wal-dir"), "{hint}");

    fs::remove_dir_all(&apart).unwrap();
    let (error, hint) = refusal(&home, home.spawn());
    assert!(error.contains("its log in member/wal, but --wal-dir names another place"), "{error}");
    assert!(hint.contains("start without --wal-dir"), "{hint}");
    assert!(!home.data_dir().join("member/lmdb").exists() && names(&inner) == before, "it is left as it was");

    // A symlink to the same directory is not a second WAL.
    symlink(&inner, &apart).unwrap();
    let (_member, _client) = home.start().await;
}

#[tokio::test]
async fn two_stores_are_told_with_what_to_do() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    stopped(&home).await;
    let etcd = home_of("killed", &directory.path().join("other")).data_dir().join("member/snap/db");
    fs::copy(etcd, home.data_dir().join("member/snap/db")).unwrap();
    let (error, hint) = refusal(&home, home.spawn());
    assert!(error.contains("two stores: member/lmdb of detcd and member/snap/db of etcd"), "{error}");
    assert!(hint.contains("move it away, or restore it"), "{hint}");
}
