//! Tests of point-in-time restore.

use crate::member::{Member, eventually};
use crate::omitted_writes::UNCONFIRMED;

#[test]
fn backup_plus_wal_restores_a_compacted_revision() {
    let mut member = Member::new();
    member.run("detcdctl put a 1; detcdctl snapshot save b; detcdctl put a 2; detcdctl put c 3");
    let before = member.run("detcdctl endpoint hashkv");
    eventually(|| member.read("d/member/revision-times").contains("revision=4\n"));
    let time = member.run("date -Ins; sleep 0.01");
    member.run("detcdctl del '' --prefix; detcdctl put z 9; detcdctl compaction 6 --physical");
    member.kill();
    member.assert_fails("detcdutl history a d --prefix", 1, "--from-data-dir and --to-time");
    member.assert_fails("detcdutl restore d --to-revision 4", 1, "compacted up to revision 6");
    member.assert_fails("detcdutl restore b --to-revision 4", 1, "ends at revision 2");
    member.assert_fails("detcdutl restore b --to-revision 7 --from-data-dir d", 1, "ends at revision 6");
    member.assert_fails(
        "detcdutl restore b --to-time 2001-01-01T00:00Z --from-data-dir d",
        1,
        "has timestamps only from",
    );
    member.assert_fails(
        "detcdutl restore d --to-time 2999-01-01T00:00Z --from-wal-dir w",
        1,
        "Warning: timestamps end with",
    );
    member.assert_fails("detcdutl restore b --from-data-dir .", 1, "pass that directory as --from-wal-dir");
    for target in ["--to-revision 4".to_owned(), format!("--to-time {time}")] {
        member.kill();
        member.run(&format!(
            "rm -rf r; detcdutl snapshot restore b --data-dir r --from-data-dir d {UNCONFIRMED} {target}"
        ));
        member.start("--data-dir r");
        assert_eq!(member.run("detcdctl endpoint hashkv"), before, "{target}");
    }
}

#[test]
fn advice_for_a_damaged_wal_restores_a_revision_before_the_damage() {
    let mut member = Member::new();
    member.run("detcdctl snapshot save b; detcdctl put k intact; detcdctl put k damaged");
    for damage in ["truncate -s $(grep -abo damaged w/*00.wal | cut -d: -f1)", "LC_ALL=C sed -i s/damaged/Damaged/"] {
        member.kill();
        member.run("rm -rf r w; cp -r d/member/wal w; touch w/0000000000000001-0000000000000099.wal");
        member.run(&format!("{damage} w/*00.wal"));
        let restore = "detcdutl snapshot restore b --data-dir r --from-wal-dir w --to-revision 2";
        member.assert_fails(restore, 1, "add --accept-data-loss");
        member.run(&format!("{restore} --accept-data-loss {UNCONFIRMED}"));
        member.start("--data-dir r");
        assert_eq!(member.run("detcdctl get k --print-value-only").trim(), "intact");
    }
}

#[test]
fn advice_for_a_damaged_wal_rolls_a_newer_backup_forward() {
    let mut member = Member::stopped();
    member.start("--data-dir d --snapshot-count 2");
    member.run("detcdctl put k damaged; for i in $(seq 55); do yes | head -c 1400000 | detcdctl put large; done");
    member.run("detcdctl snapshot save b; detcdctl put k intact");
    member.kill();
    member.run("cp -r d/member/wal w; LC_ALL=C sed -zi s/damaged/Damaged/ w/*00.wal");
    let restore = "detcdutl snapshot restore b --data-dir r --from-wal-dir w --to-revision 58";
    member.assert_fails(restore, 1, "add --accept-data-loss");
    let restore = format!("{restore} {UNCONFIRMED}");
    member.run(&format!("{restore} --accept-data-loss; rm w/*00.wal; {restore} --data-dir trimmed"));
    member.start("--data-dir r");
    assert_eq!(member.run("detcdctl get k --print-value-only").trim(), "intact");
}

#[test]
fn history_shows_revoked_lease_and_restore_recreates_it() {
    let mut member = Member::new();
    let lease = member.run("detcdctl lease grant 900").split(' ').nth(1).unwrap().to_owned();
    member.run(&format!(
        "detcdctl put a 1 --lease {lease}; detcdctl put ab 2; detcdctl lease revoke {lease}; detcdctl snapshot save b"
    ));
    assert_eq!(
        member.run("detcdutl history a b"),
        format!("revision 2, lease {lease}: PUT a\n1\nrevision 4: DELETE a\n")
    );
    member.run("detcdutl snapshot restore b --data-dir r --to-revision 3");
    member.start("--data-dir r");
    assert!(member.run(&format!("detcdctl lease timetolive {lease} --keys")).ends_with("attached keys([a])\n"));
}

#[test]
fn restore_rejects_wal_of_another_cluster() {
    let mut member = Member::new();
    member.run("detcdctl snapshot save b");
    member.start("--data-dir other --initial-cluster-token other");
    member.run("detcdctl put a 1; detcdctl put a 2");
    member.assert_fails("detcdutl restore b --from-data-dir other", 1, "does not continue this backup");
}

#[test]
fn restore_from_killed_member_keeps_all_acknowledged_writes() {
    let mut member = Member::stopped();
    member.start("--data-dir d --backend-batch-interval 1h");
    member.run("detcdctl put a 1; detcdctl put a 2");
    member.kill();
    member.run("detcdutl snapshot restore d --data-dir r");
    member.start("--data-dir r");
    assert_eq!(member.run("detcdctl get a"), "a\n2\n");
}

#[test]
fn restore_of_a_survivor_refuses_a_wal_that_is_older_than_its_own() {
    let mut member = Member::new();
    member.run("detcdctl put a 1");
    member.stop();
    member.run("cp -a d old");
    member.start("--data-dir d");
    member.run("detcdctl put a 2");
    member.kill();
    member.run("cp old/member/lmdb/data.mdb d/member/lmdb");
    let restore = "detcdutl snapshot restore d --from-data-dir old --data-dir r";
    member.assert_fails(restore, 1, "lacks the newest entries of d/member/wal");
    member.run(&format!("{restore} --to-revision 2"));
}

#[test]
fn data_that_was_set_aside_is_ranked_and_restored_with_its_wal() {
    let mut member = Member::new();
    member.stop();
    member.run("cp -a d old");
    member.start("--data-dir d --backend-batch-interval 1h");
    member.run("detcdctl put a 1");
    member.assert_fails("detcdctl --user a:b survivors", 1, "is fenced");
    member.kill();
    member.run("mv d/member d/member.removed; detcdutl verify d/member.removed");
    let ranking = member.run("detcdutl survivors old d/member.removed");
    assert!(ranking.contains("Best survivor: d/member.removed\nForcing it loses no acknowledged write"), "{ranking}");
    member.run("detcdutl snapshot restore d/member.removed --data-dir d");
    member.start("--data-dir d");
    assert_eq!(member.run("detcdctl get a"), "a\n1\n");
}
