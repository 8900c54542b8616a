//! Tests of continuous backup to a directory. `make backup-drill` covers S3 and failover.

use crate::member::{Member, eventually};

const FLAGS: &str = "--backup-url file://$PWD/a --backup-interval 100ms";
const KEY: &str = "$GOLDEN/archive/key.txt";

fn start(flags: &str) -> Member {
    let mut member = Member::stopped();
    member.start(&format!("--data-dir d {FLAGS} {flags}"));
    await_revision(&member, 1);
    member
}

fn list(member: &Member) -> String {
    member.run("detcdutl backup list $PWD/a || true")
}

#[track_caller]
fn await_revision(member: &Member, revision: i64) {
    eventually(|| {
        list(member).lines().any(|line| line.contains("restorable") && line.contains(&format!(" to {revision},")))
    });
}

#[test]
fn restore_has_keys_leases_and_users_and_starts_a_timeline_beyond_all_others() {
    let mut member = start("");
    let lease = member.run("detcdctl lease grant 900").split(' ').nth(1).unwrap().to_owned();
    member.run("detcdctl user add root:pw; detcdctl auth enable");
    member.run(&format!("detcdctl --user root:pw put a 1 --lease {lease}"));
    await_revision(&member, 2);
    member.kill();
    let first = member.run("ls a").trim().to_owned();
    let objects = member.run("cksum a/*/*/*");
    member.run("detcdutl backup restore $PWD/a --data-dir r");
    member.start(&format!("--data-dir r {FLAGS} --backup-retention-count 1"));
    member.assert_fails("detcdctl get a", 1, "user name is empty");
    member.assert_fails("detcdctl --user root:pw get a --rev 2", 1, "has been compacted");
    assert!(member.run(&format!("detcdctl --user root:pw lease timetolive {lease} --keys")).contains("keys([a])"));
    await_revision(&member, 1_000_000_002);
    assert_eq!(member.run(&format!("cksum a/{first}/*/*")), objects);
    assert!(member.run("detcdutl backup verify $PWD/a").starts_with("verified revision 1000000002"));
    member.assert_fails("detcdutl backup restore $PWD/a", 1, "several timelines");
    assert!(member.run(&format!("detcdutl backup restore $PWD/a --timeline {first} 2>&1")).contains("2000000002"));
}

#[test]
fn each_restore_of_a_single_member_gets_its_own_cluster_id() {
    let member = start("");
    let cluster_id = |directory: &str| {
        let output = member.run(&format!("detcdutl backup restore $PWD/a --data-dir {directory} 2>&1"));
        output.split_once(" of cluster ").unwrap().1.to_owned()
    };
    assert_ne!(cluster_id("first"), cluster_id("second"));
}

#[test]
fn restore_to_a_revision_or_time_matches_the_hash_of_that_moment() {
    let mut member = start("");
    member.run("detcdctl put a 1; detcdctl put a 2; detcdctl put b 3");
    await_revision(&member, 4);
    member.run("detcdctl compaction 4 --physical; detcdctl put c 4");
    await_revision(&member, 5);
    let (hash, time) = (member.run("detcdctl endpoint hashkv"), member.run("date -Ins; sleep 0.01"));
    member.run("detcdctl del '' --prefix");
    await_revision(&member, 6);
    for restore in [
        format!("detcdutl backup restore $PWD/a --data-dir r --bump-revision 0 --to-time {time}"),
        "detcdutl backup export $PWD/a f --to-revision 5; detcdutl snapshot restore f --data-dir r".to_owned(),
    ] {
        member.kill();
        member.run(&format!("rm -rf r; {restore}"));
        member.start("--data-dir r");
        assert_eq!(member.run("detcdctl endpoint hashkv"), hash, "{restore}");
    }
    // Compacted rows would count against the restored cluster's quota.
    assert_eq!(member.run("detcdutl history a f"), "revision 3: PUT a\n2\n");
}

#[test]
fn recover_creates_deleted_keys_and_overwrites_only_on_request() {
    let member = start("");
    let lease = member.run("detcdctl lease grant 900").split(' ').nth(1).unwrap().to_owned();
    member
        .run(&format!("detcdctl put p/a 1; detcdctl put p/b 2; detcdctl put p/c 3 --lease {lease}; detcdctl put q 4"));
    member.run(&format!("detcdctl del '' --prefix; detcdctl lease revoke {lease}; detcdctl put p/b new"));
    await_revision(&member, 7);
    for (flags, changes, keys) in [
        ("--dry-run", "create p/a\nskip-existing p/b\n", "p/b\nnew\n"),
        ("", "create p/a\nskip-existing p/b\n", "p/a\n1\np/b\nnew\n"),
        ("--overwrite", "unchanged p/a\noverwrite p/b\n", "p/a\n1\np/b\n2\n"),
    ] {
        let output = member.run(&format!("detcdctl backup recover $PWD/a --prefix p/ --to-revision 5 {flags}"));
        assert_eq!(output, format!("{changes}skip-expired p/c\n"));
        assert_eq!(member.run("detcdctl get '' --prefix"), keys);
    }
}

#[test]
fn restart_continues_the_timeline_and_a_rolled_back_directory_does_not() {
    let mut member = start("");
    member.stop();
    member.run("cp -a d copy; detcdutl backup verify $PWD/a");
    member.start(&format!("--data-dir d {FLAGS}"));
    member.run("detcdctl put a 1");
    await_revision(&member, 2);
    assert!(member.run("detcdctl endpoint status --explain 2>&1").contains("last verified restore 20"));
    assert_eq!(list(&member).matches("timeline").count(), 1);
    // The copy overtakes the original in term, index and revision, so only its rows differ.
    member.start("--data-dir copy");
    member.run("detcdctl put a other; detcdctl put b 2");
    member.start(&format!("--data-dir copy {FLAGS}"));
    await_revision(&member, 3);
    assert_eq!(list(&member).matches("timeline").count(), 2);
}

#[test]
fn outage_beyond_a_compaction_leaves_a_gap_and_then_a_snapshot() {
    let mut member = start("");
    member.kill();
    member.run("mv a away; touch a");
    member.start(&format!("--data-dir d {FLAGS}"));
    member.run("detcdctl put a 1; detcdctl put a 2; detcdctl put a 3; detcdctl compaction 4 --physical");
    eventually(|| member.read("log").contains("backup failed"));
    member.run("ln -s away link; mv link a");
    await_revision(&member, 4);
    assert!(list(&member).contains("gap         revisions 2 to 3,"), "{}", list(&member));
    member.assert_fails("detcdutl backup restore $PWD/a --to-revision 3", 1, "changes after revision 1 are missing");
}

#[test]
fn encrypted_archive_needs_the_matching_key() {
    let mut member = Member::stopped();
    let urls = "listen-client-urls: unix://c:1\nadvertise-client-urls: unix://c:1\nlisten-peer-urls: unix://p:1";
    let backup = format!("backup-url: $PWD/a\nbackup-interval: 1s\nbackup-recipients: [$(grep -o 'age1.*' {KEY})]");
    member.run(&format!("echo \"{urls}\n{backup}\" >config"));
    member.start("--config-file config");
    member.run("detcdctl put plaintext-key plaintext-value");
    await_revision(&member, 2);
    member.run("detcdctl backup snapshot");
    member.run("! grep -r plaintext a && ! find a | grep plaintext");
    member.assert_fails("detcdutl backup verify $PWD/a", 1, "is encrypted");
    member.assert_fails("detcdutl backup verify $PWD/a --identity $GOLDEN/archive/other-key.txt", 1, "wrong key");
    member.run(&format!("sed 's/$/\r/' {KEY} | iconv -t UTF-16 >key; detcdutl backup verify $PWD/a --identity key"));
}

/// Its snapshot and first changes are plain, and the rest is encrypted.
#[test]
fn archive_of_format_version_1_restores_and_damage_to_it_leaves_nothing_behind() {
    let mut member = Member::stopped();
    let restore = format!("detcdutl backup restore $PWD/a --identity {KEY} --data-dir new/r --bump-revision 0");
    for (damage, cause) in [
        ("echo >>$(ls a/*/snapshots/*)", "fails its checksum"),
        ("truncate -s -1 $(ls a/*/changes/* | tail -n 1)", "is corrupt"),
        ("rm $(ls a/*/changes/* | head -n 1)", "are missing"),
        ("rm a/*/snapshots/*", "no complete snapshot"),
        ("rm -r a", "does not exist"),
    ] {
        member.run(&format!("rm -rf a; cp -r $GOLDEN/archive/format-1 a; {damage}"));
        member.assert_fails(&restore, 1, cause);
        assert!(!member.path("new").exists(), "{damage}");
    }
    member.run(&format!("cp -r $GOLDEN/archive/format-1 a; {restore}"));
    member.start("--data-dir new/r");
    let contents = member
        .run("detcdctl get '' --prefix -w fields | tail -n +5; detcdctl lease list; detcdctl user get u --detail");
    assert_eq!(contents, member.run("cat $GOLDEN/archive/format-1.txt"));
}
