//! Tests of `detcdutl snapshot restore`: what it preserves, rejects and leaves on disk.
//!
//! `make conformance` compares it with etcdutl and starts members on the result.

use std::fs;
use std::path::Path;
use std::process::Command;

use sha2::{Digest as _, Sha256};

use crate::golden::{golden, rows};
use crate::member::Member;

/// Restores `backup` into the directory `d`. Returns the exit code and stderr.
fn restore(root: &Path, backup: &[u8], flags: &str) -> (i32, String) {
    fs::write(root.join("backup"), backup).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_detcdutl"));
    command.current_dir(root).args(["snapshot", "restore", "backup", "--data-dir=d"]).args(flags.split_whitespace());
    let output = command.output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

fn golden_backup(directory: &str) -> Vec<u8> {
    let database = fs::read(golden(directory).join("member/snap/db")).unwrap();
    [&database[..], &Sha256::digest(&database)].concat()
}

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn restore_preserves_all_but_membership_for_every_version() {
    for source in ["etcd/auth-of-3.5", "etcd/auth-of-3.6", "etcd/auth", "etcd/learner", "detcd/format-1-snapshot"] {
        let root = tempfile::tempdir().unwrap();
        let (code, stderr) = restore(root.path(), &golden_backup(source), "");
        assert_eq!(code, 0, "{source}: {stderr}");
        let mut expected = rows(&golden(source).join("member/snap/db"));
        expected.retain(|(table, _), _| !table.starts_with(b"members"));
        let member = r#"{"id":10276657743932975437,"peerURLs":["http://localhost:2380"],"name":"default"}"#;
        expected.insert(("members".into(), "8e9e05c52164694d".into()), member.into());
        for key in ["consistent_index", "term"] {
            expected.insert(("meta".into(), key.into()), 1_u64.to_be_bytes().into());
        }
        assert_eq!(rows(&root.path().join("d/member/snap/db")), expected, "{source}");
    }
}

#[test]
fn restore_warns_if_old_members_could_join_the_new_cluster() {
    let (root, source) = (tempfile::tempdir().unwrap(), golden_backup("etcd/auth"));
    let cluster = "--initial-cluster=default=http://localhost:2380,b=http://localhost:2381";
    // The backup of a cluster with the IDs that these flags derive.
    assert_eq!(restore(root.path(), &source, cluster).0, 0);
    let backup = fs::read(root.path().join("d/member/snap/db")).unwrap();
    fs::remove_dir_all(root.path().join("d")).unwrap();
    assert_eq!(restore(root.path(), &source, "").0, 0);
    let standalone = fs::read(root.path().join("d/member/snap/db")).unwrap();
    for (backup, flags, warns) in [
        (&backup, cluster.to_owned(), true),
        (&backup, format!("{cluster} --initial-cluster-token=new"), false),
        (&standalone, String::new(), false),
    ] {
        fs::remove_dir_all(root.path().join("d")).unwrap();
        let (code, stderr) = restore(root.path(), backup, &format!("--skip-hash-check {flags}"));
        assert_eq!((code, stderr.contains("new --initial-cluster-token")), (0, warns), "{flags}: {stderr}");
    }
}

#[test]
fn rejected_restore_reports_its_cause_and_leaves_nothing() {
    let intact = golden_backup("etcd/auth");
    let mut flipped = intact.clone();
    flipped[intact.len() / 2] ^= 1;
    let lmdb_store = fs::read(golden("detcd/format-1-stopped/member/lmdb/data.mdb")).unwrap();
    for (backup, flags, expected, cause) in [
        (&flipped[..], "--wal-dir=w", 1, "expected sha256"),
        (&intact[..intact.len() - 32], "--skip-hash-check=false", 1, "snapshot missing hash"),
        (&intact[..12_000], "--skip-hash-check", 1, "backup"),
        (b"\x1f\x8b\x08", "", 1, "gunzip"),
        (&lmdb_store[..8192], "--skip-hash-check", 1, "corrupt"),
        (&intact, "--initial-cluster=a=http://localhost:2380", 1, "couldn't find local name"),
        (&intact, "--wal-dir=d", 1, "a directory of its own"),
        (&intact, "--wal-dir=backup", 1, "wal-dir exists"),
        (&intact, "--bump-revision=5", 128, "must be used together"),
        (&intact, "--mark-compacted", 128, "must be used together"),
    ] {
        let root = tempfile::tempdir().unwrap();
        let (code, stderr) = restore(root.path(), backup, flags);
        assert!(code == expected && stderr.contains(cause), "{flags}: {code}, {stderr}");
        // This succeeds only if the directory is empty.
        let _ = fs::remove_dir(root.path().join("d"));
        assert_eq!(names(root.path()), ["backup"], "{flags}");
    }
}

#[test]
fn restore_replaces_crash_leftovers_but_never_a_member() {
    let (root, backup) = (tempfile::tempdir().unwrap(), golden_backup("etcd/auth"));
    for leftover in ["d/member.restoring/snap/db", "d/lost+found", "w.restoring/half"] {
        fs::create_dir_all(root.path().join(leftover)).unwrap();
    }
    assert_eq!(restore(root.path(), &backup, "--wal-dir=w/").0, 0);
    assert_eq!(names(&root.path().join("d")), ["lost+found", "member"]);
    assert_eq!(names(&root.path().join("w")), ["0000000000000000-0000000000000000.wal"]);
    let (code, stderr) = restore(root.path(), &backup, "");
    assert!(code == 1 && stderr.contains("data-dir not empty"), "{stderr}");
    assert_eq!(names(&root.path().join("d/member")), ["snap"]);
}

#[test]
fn restore_keeps_an_empty_wal_dir_which_may_be_a_mount_point() {
    let (root, backup) = (tempfile::tempdir().unwrap(), golden_backup("etcd/auth"));
    for leftover in ["w/lost+found", "w/wal.restoring/half"] {
        fs::create_dir_all(root.path().join(leftover)).unwrap();
    }
    assert_eq!(restore(root.path(), &backup, "--wal-dir=w").0, 0);
    assert_eq!(names(&root.path().join("w")), ["0000000000000000-0000000000000000.wal", "lost+found"]);
    fs::remove_dir_all(root.path().join("d")).unwrap();
    let (code, stderr) = restore(root.path(), &backup, "--wal-dir=w");
    assert!(code == 1 && stderr.contains("wal-dir exists"), "{stderr}");
}

#[test]
fn corrupt_member_row_does_not_block_the_restore_that_replaces_it() {
    let mut member = Member::new();
    member.run("detcdctl put k intact");
    member.stop();
    member.run("LC_ALL=C sed s/peerURLs/PeerURLs/g d/member/lmdb/data.mdb >b; ! cmp -s b d/member/lmdb/data.mdb");
    member.run("detcdutl snapshot restore b --skip-hash-check --data-dir r");
    member.start("--data-dir r");
    assert_eq!(member.run("detcdctl get k --print-value-only").trim(), "intact");
}
