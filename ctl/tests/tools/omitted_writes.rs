//! Tests that a WAL replay never omits acknowledged writes silently, and of the advice that leads to one.

use detcd_core::ids::{Index, Term};
use detcd_core::raft::{Configuration, Entry, HardState, LogPosition, Snapshot, Sync, Write};
use detcd_ctl::offline::block_on;
use detcd_io::disk::RealDisk;
use detcd_io::wal::{EMPTY_WRITE, Options, Wal};
use detcd_launcher::Signal;

use crate::member::{Member, eventually};

pub(crate) const UNCONFIRMED: &str = "--accept-unconfirmed-history";

/// Starts a member with `flags`, puts `value` this many times, and stops the member.
pub(crate) fn write(member: &mut Member, flags: &str, value: &str, count: usize) {
    member.start(flags);
    member.run(&format!("for i in $(seq {count}); do detcdctl put k {value}; done"));
    member.stop();
}

/// Leaves the directories `v1`, `v2` and `v3`, whose last write to the key `k` is `value1`, `value2` and `value3`. All
/// have the store of `v1`, as if their members had been killed before a commit.
fn survivors() -> Member {
    let mut member = Member::stopped();
    for version in 1..=3 {
        write(&mut member, "--data-dir d", &format!("value{version}"), 1);
        member.run(&format!("cp -a d v{version}"));
    }
    member.run("for v in v2 v3; do cp v1/member/lmdb/data.mdb $v/member/lmdb; rm -f $v/member/key-index; done");
    member
}

fn corrupt_wal(member: &Member, directory: &str, value: &str) {
    member.run(&format!("LC_ALL=C sed -i s/{value}/VALUE0/ {directory}/member/wal/*.wal"));
}

/// Runs a restore, and returns its messages and the restored value of `k`.
pub(crate) fn restore(member: &mut Member, arguments: &str) -> (String, String) {
    let messages = member.run(&format!("rm -rf r; detcdutl snapshot restore --data-dir r {arguments} 2>&1"));
    member.start("--data-dir r");
    let value = member.run("detcdctl get k --print-value-only").trim().to_owned();
    member.kill();
    (messages, value)
}

#[track_caller]
pub(crate) fn assert_refused(member: &Member, arguments: &str, cause: &str) {
    member.assert_fails(&format!("detcdutl snapshot restore --data-dir refused {arguments}"), 1, cause);
    assert!(!member.path("refused").exists());
}

#[test]
fn older_wal_is_refused_if_the_corrupt_one_has_later_intact_entries() {
    let mut member = survivors();
    corrupt_wal(&member, "v3", "value3");
    assert_refused(&member, "v3 --from-data-dir v1", "Writes may be lost: omit --from-data-dir");
    assert_refused(&member, "v3", "crc mismatch");
    let (messages, value) = restore(&mut member, "v3 --accept-data-loss");
    assert!(messages.contains("Warning: v3/member/wal: ") && value == "value2", "{messages}{value}");
}

#[test]
fn older_wal_is_refused_if_the_corrupt_one_was_synced_further() {
    let mut member = survivors();
    corrupt_wal(&member, "v3", "value2");
    assert_refused(&member, "v3 --from-data-dir v2", "but v3/member/wal had entry");
    assert_eq!(restore(&mut member, "v3 --from-data-dir v2 --accept-data-loss").1, "value2");
}

#[test]
fn newest_wal_replaces_a_corrupt_one_with_a_warning() {
    let mut member = survivors();
    corrupt_wal(&member, "v2", "value2");
    for _ in ["with a watermark", "without one, as in etcd"] {
        let (messages, value) = restore(&mut member, "v2 --from-data-dir v3");
        assert!(messages.contains("Warning: cannot check v2/member/wal") && value == "value3", "{messages}{value}");
        member.run("rm -f v2/member/wal/watermark.tmp");
    }
}

#[test]
fn restore_warns_only_if_it_has_not_seen_a_separate_wal() {
    let mut member = survivors();
    member.run("mv v3/member/wal w");
    assert!(restore(&mut member, "v3 --from-data-dir v2").0.contains("its WAL may have later writes"));
    let other = format!("v2 --from-wal-dir w {UNCONFIRMED}");
    for arguments in ["v3 --from-wal-dir w", "v3 --from-data-dir ./v3/ --from-wal-dir w", &other] {
        let (messages, value) = restore(&mut member, arguments);
        assert!(!messages.contains("Warning") && value == "value3", "{arguments}: {messages}{value}");
    }
}

#[test]
fn wal_without_its_synced_tail_is_refused_unless_it_is_a_live_copy() {
    let mut member = survivors();
    member.run("truncate -s $(grep -abo value3 d/member/wal/*.wal | cut -d: -f1) d/member/wal/*.wal");
    member.run("cp v1/member/lmdb/data.mdb d/member/lmdb; cp -r d copy");
    for arguments in ["d", "v1 --from-data-dir d"] {
        assert_refused(&member, arguments, "records are lost");
    }
    let (messages, value) = restore(&mut member, "copy");
    assert!(messages.contains("The newest writes may be missing") && value == "value2", "{messages}{value}");
}

#[test]
fn copied_wal_with_a_zeroed_sector_is_reported() {
    let mut member = Member::new();
    member.run("detcdctl snapshot save b; detcdctl put k $(seq -s - 900); detcdctl put k later");
    member.stop();
    member.run(
        "cp -r d/member/wal w; sector=$(($(grep -abo -e -500-501 w/*.wal | cut -d: -f1) / 512))
         dd if=/dev/zero of=$(echo w/*.wal) bs=512 seek=$sector count=1 conv=notrunc",
    );
    assert_refused(&member, "b --from-wal-dir w", "records are lost");
    let messages =
        member.run(&format!("rm w/watermark.tmp; detcdutl snapshot restore b --from-wal-dir w {UNCONFIRMED} 2>&1"));
    assert!(messages.contains("Warning: w: unreadable data follows"), "{messages}");
}

#[test]
fn accepted_loss_keeps_the_users_after_the_last_intact_revision() {
    let mut member = Member::new();
    member.run("detcdctl snapshot save b; detcdctl put k value1; detcdctl user add ann:pw; detcdctl put k value2");
    member.stop();
    corrupt_wal(&member, "d", "value2");
    assert_eq!(restore(&mut member, &format!("b --from-data-dir d --accept-data-loss {UNCONFIRMED}")).1, "value1");
    member.start("--data-dir r");
    assert_eq!(member.run("detcdctl user list"), "ann\n");
}

#[test]
fn store_that_is_ahead_of_its_wal_is_reported_and_restored() {
    let mut member = survivors();
    member.run("detcdutl export --data-dir d --output-dir etcd");
    for ahead in ["d", "etcd"] {
        let wal = format!("{ahead}/member/wal");
        member.run(&format!("truncate -s $(grep -abo value3 {wal}/*.wal | cut -d: -f1) {wal}/*.wal"));
        member.run(&format!("rm -f {wal}/watermark.tmp"));
        let report = member.run(&format!("detcdutl verify {ahead} 2>&1 || echo corrupt"));
        assert!(report.contains("but the store has applied entry"), "{report}");
        assert_eq!(report.ends_with("corrupt\n"), ahead == "d", "{report}");
        let ranking = member.run(&format!("detcdutl survivors v3 {ahead}"));
        let row = |name: &str| ranking.lines().find_map(|row| row.strip_prefix(name)).unwrap().trim_start();
        assert_eq!(row(ahead), row("v3").replace("intact ", "damaged"));
        let messages = restore(&mut member, &format!("v1 --from-data-dir {ahead} {UNCONFIRMED}")).0;
        assert!(messages.contains(&format!("restore {ahead} itself")), "{messages}");
        let (messages, value) = restore(&mut member, ahead);
        assert!(messages.contains("the WAL ends before the store") && value == "value3", "{messages}{value}");
    }
    assert_refused(&member, "d --from-data-dir v2", "does not continue this backup");
}

#[test]
fn wal_of_a_running_member_is_replayed_without_a_warning() {
    let member = Member::new();
    member.run("detcdctl snapshot save b; detcdctl put k value");
    assert_refused(&member, "b --from-data-dir d", UNCONFIRMED);
    let messages = member.run(&format!("detcdutl snapshot restore b --from-data-dir d {UNCONFIRMED} 2>&1"));
    assert!(
        messages.starts_with("Note: d/member/wal: no store confirms") && messages.contains("at revision 2 "),
        "{messages}"
    );
    assert!(!messages.contains("Warning") && !messages.contains("Waiting"), "{messages}");
}

/// Appends what a leader writes when it is deposed: a put that is never committed, a snapshot from its successor that
/// is `ahead` entries after that put, and one more entry.
fn receive_snapshot(member: &Member, directory: &str, ahead: u64) {
    let options = Options::new(member.path(&format!("{directory}/member/wal")));
    let (mut wal, log) = block_on(Wal::open(RealDisk::default(), options, LogPosition::ZERO)).unwrap();
    let last = log.entries.last().unwrap();
    let put = log.entries.iter().rfind(|entry| entry.payload.windows(5).any(|bytes| bytes == b"value")).unwrap();
    wal.append(&Write {
        entries: vec![Entry { index: last.index.next(), term: last.term, ..put.clone() }],
        // The commit index waits for the next write, so even a graceful shutdown may not have recorded it.
        hard_state: Some(HardState { commit: last.index, ..log.hard_state }),
        ..EMPTY_WRITE
    });
    let mark = LogPosition::new(Index(last.index.0 + 1 + ahead), Term(last.term.0 + 10));
    wal.append(&Write {
        snapshot: Some(Snapshot { mark, configuration: Configuration::of_voters([log.metadata.member]) }),
        entries: vec![Entry { term: mark.term, index: mark.index.next(), ..put.clone() }],
        hard_state: Some(HardState { term: mark.term, vote: None, commit: mark.index }),
        sync: Sync::Required,
    });
    block_on(wal.close()).unwrap();
}

#[test]
fn replay_does_not_pass_a_snapshot_from_the_leader() {
    let mut member = survivors();
    for (directory, ahead, committed) in [("v2", 100, 3), ("v3", 0, 4)] {
        receive_snapshot(&member, directory, ahead);
        let replay = format!("v1 --from-data-dir {directory}");
        for arguments in [directory, &replay, &format!("{replay} --to-revision {}", committed + 1)] {
            assert_refused(&member, arguments, "which its member received as a snapshot");
        }
        for flag in [&format!("--to-revision {committed}"), "--accept-data-loss"] {
            let messages = restore(&mut member, &format!("{replay} {flag}")).0;
            assert!(messages.contains(&format!("restored snapshot at revision {committed} ")), "{messages}");
        }
    }
}

#[test]
fn salvage_does_not_pass_a_snapshot_from_the_leader() {
    let mut member = survivors();
    receive_snapshot(&member, "v3", 0);
    member.run(
        "wal=$(echo v3/member/wal/*.wal); offset=$(grep -abo value3 $wal | tail -n 1 | cut -d: -f1)
         printf V | dd of=$wal bs=1 seek=$offset conv=notrunc",
    );
    let messages = restore(&mut member, "v1 --from-data-dir v3 --accept-data-loss").0;
    assert!(messages.contains("restored snapshot at revision 4 "), "{messages}");
}

#[test]
fn wal_of_a_forced_member_does_not_replace_committed_entries() {
    let mut member = Member::new();
    member.stop();
    member.run("cp -a d forced; cp d/member/lmdb/data.mdb .");
    write(&mut member, "--data-dir d", "old", 15);
    member.run("cp data.mdb d/member/lmdb; rm -f d/member/key-index");
    // The second start takes a later term than that of d.
    write(&mut member, "--data-dir forced --force-new-cluster", "new", 0);
    write(&mut member, "--data-dir forced", "new", 1);
    let (replay, differ) = ("d --from-data-dir forced", "its entries differ from those of d/member/wal");
    assert_refused(&member, replay, "it lacks the newest entries of d/member/wal");
    assert_refused(&member, &format!("{replay} --to-revision 2"), differ);
    write(&mut member, "--data-dir forced", "new", 15);
    assert_refused(&member, replay, differ);
    assert_eq!(restore(&mut member, "d").1, "old");
}

#[test]
fn ranking_uses_the_wal_of_a_later_member_and_reports_its_fork() {
    let first = "--data-dir d --initial-advertise-peer-urls unix://p:1 --initial-cluster default=unix://p:1";
    let mut member = Member::stopped();
    write(&mut member, first, "value1", 1);
    member.run("cp -a d old");
    member.start(first);
    member.run("detcdctl member add new --learner --peer-urls unix://p:2; detcdctl put k value2");
    let mut learner = member.spawn(
        "detcd --name new --data-dir new --listen-client-urls unix://c:2 --advertise-client-urls unix://c:2 \
         --listen-peer-urls unix://p:2 --initial-advertise-peer-urls unix://p:2 --initial-cluster-state existing \
         --initial-cluster default=unix://p:1,new=unix://p:2",
        "learner.log",
    );
    eventually(|| member.read("learner.log").contains("ready to serve"));
    learner.signal(Signal::SIGTERM);
    learner.wait();
    member.stop();
    let ranking = member.run("cp -a new lost; rm lost/member/lmdb/data.mdb; detcdutl survivors old lost 2>&1");
    assert_eq!(restore(&mut member, advised_arguments(&ranking)).1, "value2");

    write(&mut member, first, "value3", 1);
    assert!(!member.run("detcdutl survivors d new 2>&1").contains("Warning"));
    write(&mut member, "--name new --data-dir new --force-new-cluster", "forced", 0);
    write(&mut member, "--name new --data-dir new", "forced", 1);
    let ranking = member.run("detcdutl survivors d new 2>&1");
    assert!(ranking.contains("Warning: new has removed d. If new was forced before"), "{ranking}");
    // Both now have an entry of the same term at the last index of d.
    member.run("cp old/member/lmdb/data.mdb d/member/lmdb");
    assert_refused(&member, "d --from-data-dir new", "its entries differ");
}

#[test]
fn ranking_advises_only_a_restore_that_works() {
    let mut member = survivors();
    member.run("cp -a v1 far");
    receive_snapshot(&member, "far", 100);
    member.run("rm far/member/lmdb/data.mdb v3/member/lmdb/data.mdb");
    corrupt_wal(&member, "v3", "value3");
    let ranking = member.run("detcdutl survivors v1 v3 far 2>&1");
    assert!(ranking.contains(&backup_advice("far")), "{ranking}");
    assert_eq!(restore(&mut member, advised_arguments(&ranking)).1, "value2");
}

fn backup_advice(member: &str) -> String {
    format!("a backup from after the cluster's last restore or bootstrap with --from-data-dir {member} {UNCONFIRMED}\n")
}

fn advised_arguments(ranking: &str) -> &str {
    ranking.split_once("use detcdutl snapshot restore ").expect(ranking).1.trim_end()
}

#[test]
fn ranking_prefers_later_entries_in_a_corrupt_wal_to_a_replay() {
    let member = survivors();
    corrupt_wal(&member, "v3", "value3");
    member.run("rm v2/member/lmdb/data.mdb");
    let ranking = member.run("detcdutl survivors v1 v2 v3 2>&1");
    assert!(ranking.contains("Best survivor: v3\n") && !ranking.contains("To keep them"), "{ranking}");

    let ranking = member.run("touch v3/member/corrupt; detcdutl survivors v1 v2 v3 2>&1");
    assert!(
        ranking.ends_with(&format!("restore v1 --from-data-dir v3 {UNCONFIRMED} --accept-data-loss\n")),
        "{ranking}"
    );
}

#[test]
fn advised_command_joins_an_intact_store_and_a_separate_wal() {
    let mut member = survivors();
    corrupt_wal(&member, "v2", "value2");
    member.run("rm v3/member/lmdb/data.mdb; mv v3/member/wal 'the wal'");
    let ranking = member.run("detcdutl survivors v2 v3 2>&1");
    assert!(ranking.contains("v3/member/wal: there is no WAL; if it is elsewhere, pass --wal-dir"), "{ranking}");
    let ranking = member.run("detcdutl survivors v2 v3 --wal-dir v2/member/wal --wal-dir 'the wal' 2>&1");
    assert_eq!(restore(&mut member, advised_arguments(&ranking)).1, "value3");
}

#[test]
fn ranking_does_not_advise_the_wal_of_an_earlier_generation_or_another_cluster() {
    let mut member = survivors();
    member.start("--data-dir other --initial-cluster-token other");
    member.run("detcdctl put k 1; detcdctl put k 2");
    member.stop();
    member.run("rm v3/member/lmdb/data.mdb other/member/lmdb/data.mdb; echo 7 >v2/member/generation");
    for directories in ["v2 v3", "v1 other"] {
        let ranking = member.run(&format!("detcdutl survivors {directories} 2>&1"));
        assert!(ranking.contains(" unusable\n") && !ranking.contains("To keep them"), "{ranking}");
    }
}

#[test]
fn ranking_advises_a_backup_if_no_store_is_left() {
    let mut member = Member::stopped();
    member.start("--data-dir d --snapshot-count 1");
    member.run("detcdctl snapshot save b");
    eventually(|| {
        member.run("detcdctl put k value");
        member.read("log").contains("saved snapshot to disk")
    });
    member.stop();
    let ranking = member.run("rm d/member/lmdb/data.mdb; detcdutl survivors d 2>&1");
    assert!(ranking.contains(&backup_advice("d")), "{ranking}");
    assert_eq!(restore(&mut member, &format!("b --from-data-dir d {UNCONFIRMED}")).1, "value");
}

#[test]
fn advised_restore_accepts_the_loss_of_a_corrupt_later_wal() {
    let mut member = survivors();
    corrupt_wal(&member, "v3", "value2");
    let ranking = member.run("rm v2/member/lmdb/data.mdb; detcdutl survivors v2 v3 2>&1");
    assert_eq!(restore(&mut member, advised_arguments(&ranking)).1, "value2");
}

#[test]
fn ranking_advises_neither_a_rebuild_nor_a_salvage_of_etcds_database() {
    let member = survivors();
    // As after a rollback, detcd's store is still there at first.
    member.run("detcdutl export --data-dir v3 --in-place; echo older >v3/member/lmdb/exported");
    for change in ["touch v3/member/corrupt", "rm -r v3/member/lmdb"] {
        let ranking = member.run(&format!("{change}; detcdutl survivors v3 2>&1"));
        assert!(ranking.ends_with(&backup_advice("v3")), "{ranking}");
    }
}
