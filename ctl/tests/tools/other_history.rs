//! Tests that a restore detects the WAL of a cluster that was restored or bootstrapped since the backup.

use crate::member::{Member, eventually};
use crate::omitted_writes::{UNCONFIRMED, assert_refused, restore, write};

const FAILED_TXN: &str = r#"printf 'value("k") = "other"\n\nput k never\n\n\n' | detcdctl txn"#;

/// Checks that only its own flag permits a restore that is unconfirmed because of `doubt`. Returns the value of `k`.
#[track_caller]
fn restore_unconfirmed(member: &mut Member, arguments: &str, doubt: &str) -> String {
    assert_refused(member, arguments, doubt);
    assert_refused(member, &format!("{arguments} --accept-data-loss"), UNCONFIRMED);
    let (messages, value) = restore(member, &format!("{arguments} {UNCONFIRMED}"));
    assert!(messages.contains("no store confirms") && messages.contains(doubt), "{messages}");
    value
}

#[test]
fn wal_of_a_restored_cluster_does_not_continue_the_backup_that_it_came_from() {
    let mut member = Member::new();
    member.run("for i in 1 2 3; do detcdctl put k old$i; done; detcdctl snapshot save before");
    member.run("detcdutl snapshot restore before --data-dir restored");
    member.start("--data-dir restored");
    member.run("detcdctl snapshot save unchanged; for i in 1 2 3 4 5; do detcdctl put k new$i; done");
    // The compaction removes the newest put.
    member.run("detcdctl put gone 1; detcdctl del gone; detcdctl compact --physical 11; detcdctl snapshot save later");
    member.run("printf '\\nput k txn\\n\\n\\n' | detcdctl txn; detcdctl snapshot save txn; detcdctl put k last");
    member.stop();
    assert_refused(&member, "before --from-data-dir restored", "differs from that member's store");
    assert_refused(&member, "before --from-wal-dir restored/member/wal", "lacks the backup's newest put");
    for flag in ["--accept-data-loss", UNCONFIRMED] {
        assert_refused(&member, &format!("before --from-wal-dir restored/member/wal {flag}"), "newest put");
    }
    let both = format!("--accept-data-loss {UNCONFIRMED}");
    assert_refused(&member, &format!("before --from-data-dir restored {both}"), "differs from that member's store");
    member.run(&format!("detcdutl snapshot restore before --from-wal-dir restored/member/wal {both}"));
    for backup in ["unchanged", "later", "txn", "restored/member/snap/db.imported --skip-hash-check"] {
        let (messages, value) = restore(&mut member, &format!("{backup} --from-data-dir restored"));
        assert!(value == "last" && messages.contains("at revision 13"), "{backup}: {messages}");
    }
}

#[test]
fn failed_transactions_since_the_last_put_do_not_make_a_wal_unrelated() {
    let mut member = Member::stopped();
    member.start("--data-dir d --snapshot-count 3");
    member.run("detcdctl put k old");
    eventually(|| {
        assert!(member.run(FAILED_TXN).starts_with("FAILURE"));
        2 < member.read("log").matches("saved snapshot").count()
    });
    member.run(&format!("{FAILED_TXN}; detcdctl snapshot save b; detcdctl put k last"));
    member.stop();
    assert_eq!(restore_unconfirmed(&mut member, "b --from-wal-dir d/member/wal", "no --from-data-dir"), "last");
}

/// Runs `before`, saves the backup `b`, restores it as the directory `d`, and runs `after` there.
fn restored_since(before: &str, after: &str) -> Member {
    let mut member = Member::new();
    member.run(&format!("for i in 1 2 3; do detcdctl put old$i v; done; {before}; detcdctl snapshot save b"));
    member.stop();
    member.run("rm -rf d; detcdutl snapshot restore b --data-dir d");
    member.start("--data-dir d");
    member.run(after);
    member.stop();
    member
}

#[test]
fn store_exposes_a_restored_cluster_whose_wal_looks_related() {
    let puts = "for i in $(seq 8); do detcdctl put k $i; done";
    let heartbeat = "detcdctl put health ok";
    for (before, after) in [
        (heartbeat, format!("{heartbeat}; {puts}")),
        (heartbeat, format!("for i in $(seq 8); do {heartbeat}; done")),
        ("detcdctl del old1; detcdctl compact --physical 5", puts.to_owned()),
        ("true", format!("detcdctl del old1; for i in 1 2 3 4; do detcdctl del absent; done; {puts}")),
        ("true", "for i in $(seq 8); do detcdctl role add r$i; done".to_owned()),
    ] {
        let member = restored_since(before, &after);
        assert_refused(&member, "b --from-data-dir d", "differs from that member's store");
    }
}

#[test]
fn restored_cluster_is_exposed_before_the_target_revision_and_by_a_partly_corrupt_store() {
    let heartbeat = "detcdctl put health ok";
    let member = restored_since(heartbeat, &format!("{heartbeat}; for i in $(seq 8); do detcdctl put k value$i; done"));
    assert_refused(&member, "b --from-data-dir d --to-revision 6", "differs from that member's store");
    member.run("LC_ALL=C sed -i 's/old1/OLD1/g; s/value8/VALUE8/g' d/member/lmdb/data.mdb");
    assert_refused(&member, "b --from-data-dir d", "differs from that member's store");
}

#[test]
fn store_that_is_behind_the_backup_exposes_a_restored_cluster() {
    let heartbeat = "detcdctl put health ok";
    let member = restored_since(heartbeat, &format!("for i in $(seq 8); do {heartbeat}; done"));
    // This is the state before the store's first commit.
    member.run("rm -r d/member/lmdb; mv d/member/snap/db.imported d/member/snap/db");
    assert_refused(&member, "b --from-data-dir d", "differs from that member's store");
}

#[test]
fn replay_that_no_store_confirms_needs_its_own_flag() {
    let heartbeat = "detcdctl put health ok";
    let mut member = restored_since(heartbeat, &format!("for i in $(seq 8); do {heartbeat}; done"));
    member.run("rm -r d/member/lmdb");
    restore_unconfirmed(&mut member, "b --from-data-dir d", "d/member/wal: no store confirms");
}

#[test]
fn store_confirms_a_wal_that_has_only_failed_puts_before_the_backup() {
    let mut member =
        restored_since("true", &format!("{FAILED_TXN}; detcdctl snapshot save later; detcdctl put k last"));
    let (messages, value) = restore(&mut member, "later --from-data-dir d");
    assert!(value == "last" && !messages.contains("Warning"), "{messages}");
}

/// Runs `before`, saves the backup `b`, bootstraps the directory `d` again, and runs `after` there.
fn bootstrapped_since(before: &str, after: &str) -> Member {
    let mut member = Member::stopped();
    member.start("--data-dir d");
    member.run(&format!("{before}; detcdctl snapshot save b"));
    member.stop();
    member.run("rm -r d");
    member.start("--data-dir d");
    member.run(after);
    member.stop();
    member
}

#[test]
fn store_exposes_a_new_cluster_that_differs_only_before_the_backups_revision() {
    let seed = |value| format!("detcdctl put config {value}; detcdctl put init done");
    let member = bootstrapped_since(&seed("old"), &format!("{}; detcdctl put k 1; detcdctl put k 2", seed("new")));
    assert_refused(&member, "b --from-data-dir d", "differs from that member's store");
    assert_refused(&member, "b --from-data-dir d --to-revision 4", "differs from that member's store");
}

#[test]
fn store_exposes_a_new_cluster_that_has_compacted_every_differing_row() {
    let jobs = "for i in 1 2 3; do detcdctl put job$i v; done; detcdctl del --prefix job";
    let after = format!("{jobs}; detcdctl put k v; detcdctl compact --physical 6");
    let member = bootstrapped_since("detcdctl put old1 v; detcdctl put old2 v", &after);
    assert_refused(&member, "b --from-data-dir d", "differs from that member's store");
}

#[test]
fn store_exposes_skipped_lease_grants_although_it_is_behind_its_wal() {
    let mut member = restored_since("true", "for i in $(seq 8); do detcdctl lease grant 900; done; detcdctl put k 1");
    assert_refused(&member, "b --from-data-dir d", "differs from that member's store");
    member.run("cp d/member/lmdb/data.mdb earlier");
    write(&mut member, "--data-dir d", "2", 1);
    member.run("cp earlier d/member/lmdb/data.mdb");
    assert_refused(&member, "b --from-data-dir d", "differs from that member's store");
}

#[test]
fn store_exposes_a_new_cluster_that_is_compacted_past_the_target() {
    let seed = |key| format!("detcdctl put {key} v; detcdctl put init done");
    let after =
        format!("{}; detcdctl put k 1; detcdctl del new; detcdctl put x v; detcdctl compact --physical 6", seed("new"));
    let member = bootstrapped_since(&seed("old"), &after);
    assert_refused(&member, "b --from-data-dir d --to-revision 4", "differs from that member's store");
}

#[test]
fn store_that_is_compacted_past_the_target_confirms_nothing() {
    let seed = |value| format!("detcdctl put config {value}; detcdctl put init done");
    // Only the compacted row shows that `config` had another value at the target.
    let after = format!("{}; detcdctl put k 1; detcdctl put config last; detcdctl compact --physical 5", seed("new"));
    let mut member = bootstrapped_since(&seed("old"), &after);
    restore_unconfirmed(&mut member, "b --from-data-dir d --to-revision 4", "compacted past the target");
}

#[test]
fn store_exposes_other_users_roles_and_leases_before_the_target() {
    for (old, new) in
        [("user add ann:pw", "user add bob:pw"), ("role add a", "role add b"), ("lease grant 900", "lease grant 900")]
    {
        let after = format!("detcdctl {new}; detcdctl put k 1; detcdctl put k 2");
        let member = bootstrapped_since(&format!("detcdctl {old}"), &after);
        assert_refused(&member, "b --from-data-dir d --to-revision 2", "differs from that member's store");
    }
}

#[test]
fn store_confirms_a_replay_to_a_target_unless_it_is_corrupt() {
    let mut member = Member::new();
    member.run("detcdctl snapshot save b; detcdctl put k value1; detcdctl role add r; detcdctl put k value2");
    member.stop();
    let (messages, value) = restore(&mut member, "b --from-data-dir d --to-revision 2");
    assert!(value == "value1" && !messages.contains("Note") && !messages.contains("Warning"), "{messages}");
    member.run("LC_ALL=C sed -i s/value2/VALUE2/g d/member/lmdb/data.mdb");
    assert_eq!(restore_unconfirmed(&mut member, "b --from-data-dir d --to-revision 2", "checksum"), "value1");
}

#[test]
fn store_exposes_a_new_cluster_although_the_backup_has_the_target() {
    let mut member =
        bootstrapped_since("for i in 1 2 3; do detcdctl put k old$i; done", "detcdctl put k new; detcdctl del k");
    for target in [2, 4] {
        let arguments = format!("b --from-data-dir d --to-revision {target}");
        assert_refused(&member, &arguments, "the backup differs from that member's store");
    }
    restore_unconfirmed(&mut member, "b --from-wal-dir d/member/wal --to-revision 2", "no --from-data-dir");
    // The advised command.
    assert_eq!(restore(&mut member, "d --to-revision 2").1, "new");
}

#[test]
fn store_confirms_a_backup_that_has_the_target() {
    let mut member = Member::new();
    member.run("detcdctl put k 1; detcdctl put k 2");
    member.stop();
    member.run("cp -a d older");
    member.start("--data-dir d");
    member.run("detcdctl put k 3; detcdctl snapshot save b; detcdctl role add r; detcdctl put k 4");
    member.stop();
    let (messages, value) = restore(&mut member, "b --from-data-dir d --to-revision 2");
    assert!(value == "1" && !messages.contains("Note"), "{messages}");
    let arguments = "b --from-data-dir older --to-revision 2";
    assert_eq!(restore_unconfirmed(&mut member, arguments, "the WAL does not connect"), "1");
}

#[test]
fn store_exposes_other_permissions() {
    let grant = |key| format!("detcdctl role add app; detcdctl role grant-permission app read {key}");
    let assign = |role| {
        let add = "detcdctl role add a; detcdctl role add b; detcdctl user add ann --no-password";
        format!("{add}; detcdctl user grant-role ann {role}")
    };
    for (old, new) in [(grant("secret"), grant("public")), (assign("a"), assign("b"))] {
        let member = bootstrapped_since(&old, &format!("{new}; detcdctl put k v"));
        assert_refused(&member, "b --from-data-dir d", "differs from that member's store");
    }
}

#[test]
fn store_with_other_password_hashes_confirms_nothing() {
    let mut member = bootstrapped_since("detcdctl user add ann:old", "detcdctl user add ann:new; detcdctl put k v");
    restore_unconfirmed(&mut member, "b --from-data-dir d", "its password hashes differ");
}

#[test]
fn store_that_is_compacted_between_the_target_and_the_backup_confirms_nothing() {
    let seed = |value| format!("detcdctl put k {value}; detcdctl put k last");
    let after = format!("{}; detcdctl compact --physical 3", seed("new"));
    let mut member = bootstrapped_since(&seed("old"), &after);
    restore_unconfirmed(&mut member, "b --from-data-dir d --to-revision 2", "compacted past the target");
}
