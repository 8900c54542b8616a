//! Tests of `detcdutl export`: the contents of an export, and the cases in which it is refused.

use std::fs;
use std::path::Path;
use std::process::Command;

use detcd_ctl::offline::block_on;
use detcd_ctl::offline::export::{ExportSummary, export};
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::store::backend::{Backend as _, RawRow};
use detcd_io::store::buckets::Bucket;
use detcd_io::store::lmdb::Lmdb;

use crate::golden::{golden, rows};

/// Builds a stopped member's directory from the rows and WAL of a golden etcd directory.
fn member(root: &Path) -> MemberPaths {
    let paths = MemberPaths::new(root.join("data"), None);
    for directory in [paths.store(), paths.snap(), paths.wal_dir.clone()] {
        fs::create_dir_all(directory).unwrap();
    }
    fs::write(paths.lock(), b"").unwrap();
    let source = golden("etcd/restored/member");
    for part in ["wal", "snap"] {
        for entry in fs::read_dir(source.join(part)).unwrap().map(Result::unwrap) {
            if entry.file_name() != "db" {
                fs::copy(entry.path(), paths.member().join(part).join(entry.file_name())).unwrap();
            }
        }
    }
    let loaded: Vec<RawRow> = rows(&source.join("snap/db"))
        .into_iter()
        .map(|((table, key), value)| {
            let bucket = Bucket::ALL.into_iter().find(|bucket| bucket.name().as_bytes() == table).unwrap();
            RawRow { bucket, key: key.into(), value: Some(value.into()) }
        })
        .collect();
    block_on(Lmdb::open(&paths.store()).unwrap().load(&loaded)).unwrap();
    paths
}

fn export_error(paths: &MemberPaths, output: &Path) -> String {
    block_on(export(paths, output)).unwrap_err().to_string()
}

#[test]
fn export_contains_every_row_and_file() {
    let root = tempfile::tempdir().unwrap();
    let (paths, output) = (member(root.path()), root.path().join("deep/out"));
    let ExportSummary { digest, applied, wal_files, snap_files } = block_on(export(&paths, &output)).unwrap();
    let source = golden("etcd/restored/member");
    assert_eq!(rows(&output.join("member/snap/db")), rows(&source.join("snap/db")));
    assert_eq!((applied, wal_files, snap_files), (1, 1, 1));
    let status = Command::new(env!("CARGO_BIN_EXE_detcdutl")).args(["snapshot", "status"]).arg(&output).output();
    assert!(status.unwrap().stdout.starts_with(format!("{:x}, ", digest.hash).as_bytes()));
    for part in ["wal", "snap"] {
        for entry in fs::read_dir(paths.member().join(part)).unwrap().map(Result::unwrap) {
            let copy = output.join("member").join(part).join(entry.file_name());
            assert_eq!(fs::read(copy).unwrap(), fs::read(entry.path()).unwrap());
        }
    }
    let names: Vec<_> = fs::read_dir(&output).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, ["member"], "no staging files may remain");
}

/// With a TTL checkpoint, an etcd leader would renew a lease only for its remaining TTL.
#[test]
fn export_clears_lease_ttl_checkpoints() {
    let root = tempfile::tempdir().unwrap();
    let (paths, output) = (member(root.path()), root.path().join("out"));
    let key = |id: u8| [0, 0, 0, 0, 0, 0, 0, id];
    // Encoded leasepb.Lease values with a TTL of 60 s: one with 7 s remaining, one without a checkpoint.
    let lease = |id: u8, value: &[u8]| RawRow {
        bucket: Bucket::Lease,
        key: key(id).to_vec().into(),
        value: Some(value.to_vec().into()),
    };
    let leases = [lease(1, b"\x08\x01\x10\x3c\x18\x07"), lease(2, b"\x08\x02\x10\x3c")];
    block_on(Lmdb::open(&paths.store()).unwrap().load(&leases)).unwrap();
    block_on(export(&paths, &output)).unwrap();
    let exported = rows(&output.join("member/snap/db"));
    let row = |id: u8| exported[&(b"lease".to_vec(), key(id).to_vec())].clone();
    assert_eq!((row(1), row(2)), (b"\x08\x01\x10\x3c".to_vec(), b"\x08\x02\x10\x3c".to_vec()));
}

#[test]
fn invalid_exports_are_refused_and_write_nothing() {
    let root = tempfile::tempdir().unwrap();
    let (paths, output) = (member(root.path()), root.path().join("out"));
    fs::create_dir(&output).unwrap();
    fs::write(output.join("x"), b"").unwrap();
    assert_eq!(export_error(&paths, &output), format!("{}: is not empty", output.display()));
    fs::remove_file(output.join("x")).unwrap();

    let inside = paths.data_dir.join("out");
    assert_eq!(export_error(&paths, &inside), format!("{}: is inside {}", inside.display(), paths.data_dir.display()));
    assert!(!inside.exists());

    let elsewhere = MemberPaths::new(root.path().join("nothing"), None);
    assert!(export_error(&elsewhere, &output).ends_with("no detcd member has run here"));
    fs::create_dir_all(elsewhere.snap()).unwrap();
    fs::write(elsewhere.etcd_store(), b"").unwrap();
    assert!(export_error(&elsewhere, &output).ends_with("it needs no export"));
    let separate_wal = MemberPaths::new(paths.data_dir.clone(), Some(root.path().join("log")));
    assert!(export_error(&separate_wal, &output).ends_with("there is no WAL; is --wal-dir missing?"));
    fs::write(paths.store().join("importing"), b"").unwrap();
    assert!(export_error(&paths, &output).contains("is not finished; start the member once"));
    fs::remove_file(paths.store().join("importing")).unwrap();
    fs::write(paths.etcd_store(), b"").unwrap();
    assert!(export_error(&paths, &output).contains("already contains an etcd database"));
    fs::remove_file(paths.etcd_store()).unwrap();
    // A store that is behind the WAL's newest snapshot record; etcd would not start on it.
    let applied = RawRow {
        bucket: Bucket::Meta,
        key: detcd_io::store::buckets::APPLIED_INDEX.into(),
        value: Some(vec![0; 8].into()),
    };
    let behind = MemberPaths::new(root.path().join("behind"), None);
    fs::create_dir_all(behind.store()).unwrap();
    fs::create_dir_all(behind.snap()).unwrap();
    fs::write(behind.lock(), b"").unwrap();
    block_on(Lmdb::open(&behind.store()).unwrap().load(&[applied])).unwrap();
    let behind = MemberPaths::new(behind.data_dir, Some(paths.wal_dir.clone()));
    assert!(export_error(&behind, &output).contains("ends at entry 0, before the WAL's newest snapshot at 1"));

    assert_eq!(fs::read_dir(&output).unwrap().count(), 0);
}

#[test]
fn failed_export_leaves_no_partial_output() {
    let root = tempfile::tempdir().unwrap();
    let (paths, output) = (member(root.path()), root.path().join("out"));
    // Put a directory where the export expects a file to copy.
    fs::create_dir(paths.snap().join("0000000000000009-0000000000000009.snap")).unwrap();
    assert!(export_error(&paths, &output).contains("0000000000000009.snap"));
    assert_eq!(fs::read_dir(&output).unwrap().count(), 0);
}

#[test]
fn tools_read_the_database_of_etcd_after_a_rollback() {
    let root = tempfile::tempdir().unwrap();
    let paths = member(root.path());
    let run = |args: &[&str], path: &Path| {
        let output = Command::new(env!("CARGO_BIN_EXE_detcdutl")).args(args).arg(path).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        output
    };
    run(&["export", "--in-place", "--data-dir"], &paths.data_dir);
    assert_eq!(run(&["verify"], &paths.data_dir).stderr, b"", "the store is still current");

    // These files stand for those of an etcd that has run on, past a Raft snapshot.
    let later = golden("etcd/killed/member");
    for entry in fs::read_dir(later.join("wal")).unwrap().map(Result::unwrap) {
        fs::copy(entry.path(), paths.wal_dir.join(entry.file_name())).unwrap();
    }
    fs::copy(later.join("snap/db"), paths.etcd_store()).unwrap();
    let verifies_database = || String::from_utf8(run(&["verify"], &paths.data_dir).stderr).unwrap().contains("snap/db");
    assert!(verifies_database());
    assert_eq!(run(&["hashkv"], &paths.data_dir).stdout, run(&["hashkv"], &paths.etcd_store()).stdout);
    fs::remove_file(paths.store().join("exported")).unwrap();
    assert!(verifies_database());
}
