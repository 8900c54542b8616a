//! Tests that switching between etcd and detcd on one directory never deletes the only good copy of the data.

use crate::member::{Member, eventually};

const EXPORT: &str = "detcdutl export --data-dir d --in-place";
const CORRUPT_VALUE: &str = "LC_ALL=C sed -i s/precious/PRECIOUS/g d/member/lmdb/data.mdb";

/// A stopped member with an export. Its WAL has a snapshot, so it cannot rebuild the store.
fn exported() -> Member {
    let mut member = Member::stopped();
    member.start("--data-dir d --snapshot-count 1");
    member.run("detcdctl put k precious");
    eventually(|| {
        member.run("detcdctl put other value");
        member.read("log").contains("saved snapshot to disk")
    });
    member.stop();
    member.run(EXPORT);
    member
}

#[track_caller]
fn assert_serves_everything(member: &mut Member) {
    member.start("--data-dir d");
    assert_eq!(member.run("detcdctl get k --print-value-only"), "precious\n");
    member.run("detcdctl alarm disarm; detcdctl put other value");
    member.stop();
}

#[test]
fn export_outlasts_a_store_that_was_damaged_since() {
    let mut member = exported();
    for damage in [CORRUPT_VALUE, "rm d/member/lmdb/data.mdb", "yes | head -c 65536 >d/member/lmdb/data.mdb"] {
        member.run(&format!("{EXPORT}; cp d/member/snap/db export; {damage}"));
        // The member fails, or serves only reads.
        let log = member.try_start("--data-dir d");
        member.kill();
        member.run("cmp export d/member/snap/db.unused");
        assert!(log.contains("move member/lmdb away, and rename this file to db"), "{log}");
        member.run("rm -r d/member/lmdb; mv d/member/snap/db.unused d/member/snap/db");
        assert_serves_everything(&mut member);
    }
}

#[test]
fn repeated_export_keeps_the_first_if_the_store_is_damaged() {
    let member = exported();
    member.run(&format!("cp d/member/snap/db first; {CORRUPT_VALUE}"));
    member.assert_fails(EXPORT, 1, "corrupt");
    member.run("cmp first d/member/snap/db");
}

#[test]
fn export_does_not_cancel_a_requested_repair() {
    let mut member = Member::new();
    member.run("detcdctl put k precious");
    member.stop();
    member.run(&format!("{EXPORT}; cp d/member/snap/db first; touch d/member/corrupt"));
    assert_serves_everything(&mut member);
    assert!(member.read("log").contains("rebuilding the store from the WAL"), "{}", member.read("log"));
    member.run("cmp first d/member/snap/db.unused");
}

#[test]
fn database_that_seems_empty_is_set_aside() {
    let mut member = exported();
    assert_serves_everything(&mut member);
    let mut writer = detcd_io::bbolt::write::Writer::new();
    writer.bucket(b"key");
    let mut database = writer.finish().metas;
    let (offset, pages) = writer.take();
    database.resize(usize::try_from(offset).unwrap(), 0);
    // Damage to its root page has left the old rows unreachable.
    std::fs::write(member.path("damaged"), [database, pages, b"old rows".to_vec()].concat()).unwrap();
    for _ in 0..2 {
        member.run("cp damaged d/member/snap/db");
        assert_serves_everything(&mut member);
    }
    member.run("cmp damaged d/member/snap/db.unused; cmp damaged d/member/snap/db.unused.1");
}

#[test]
fn later_import_keeps_the_store_that_an_earlier_one_set_aside() {
    let mut member = Member::new();
    for round in ["first", "second"] {
        member.run("detcdctl put k precious");
        member.stop();
        // Without the marker, this stands for a database that etcd has rebuilt from the WAL.
        member.run(&format!("{EXPORT}; rm d/member/lmdb/exported; cp d/member/lmdb/data.mdb {round}"));
        member.start("--data-dir d");
    }
    member.run("cmp first d/member/lmdb.stale.1/data.mdb; cmp second d/member/lmdb.stale/data.mdb");
}
