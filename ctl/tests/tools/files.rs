//! Tests of the etcdutl commands on detcd stores, which etcdutl itself cannot read.

use crate::member::{Member, eventually};

#[test]
fn offline_commands_work_on_lmdb_store_only_while_member_is_stopped() {
    let mut member = Member::new();
    member.run("for i in 1 2 3 4 5 6; do head -c 1000000 /dev/urandom | detcdctl put a; done; detcdctl put a 1");
    let hash = member.run("detcdctl compaction 8 --physical >/dev/null; detcdctl endpoint hashkv | cut -d ' ' -f 2");
    member.assert_fails("detcdutl defrag --data-dir d --timeout 1ms", 1, "locked by another process");
    member.assert_fails("detcdutl hashkv d/member/lmdb/data.mdb --timeout 1ms", 1, "locked by another process");
    member.stop();
    let length = || member.path("d/member/lmdb/data.mdb").metadata().unwrap().len();
    let before = length();
    member.run("chmod 640 d/member/lmdb/data.mdb; detcdutl defrag --data-dir d");
    assert!(length() < before / 10);
    assert_eq!(member.run("stat -c %a d/member/lmdb/data.mdb"), "640\n");
    assert_eq!(member.run("detcdutl hashkv d"), format!("{} 8, 8\n", hash.trim()));
    assert!(
        member
            .run("detcdutl migrate --data-dir d --target-version 3.6; detcdutl snapshot status d")
            .ends_with("3.6.0\n")
    );
    member.run("cp d/member/lmdb/data.mdb copy; detcdutl snapshot restore copy --skip-hash-check --data-dir r");
    for directory in ["d", "r"] {
        member.start(&format!("--data-dir {directory}"));
        assert_eq!(member.run("detcdctl endpoint hashkv | cut -d ' ' -f 2"), hash, "{directory}");
    }
}

/// The expected output is what etcdutl 3.7.3 prints for the same files.
#[test]
fn snapshot_status_output_matches_etcdutl() {
    let status = |args: &str| Member::stopped().run(&format!("detcdutl snapshot status \"$GOLDEN\"/{args}"));
    assert_eq!(status("bbolt/mixed.db -w simple"), "8a441bc7, 67, 52, 61 kB, 3.7.0\n");
    assert_eq!(
        status("bbolt/mixed.db -w json"),
        "{\"hash\":2319719367,\"revision\":67,\"totalKey\":52,\"totalSize\":61440,\"version\":\"3.7.0\"}\n"
    );
    assert_eq!(
        status("bbolt/mixed.db -w fields"),
        "\"Hash\" : 2319719367\n\"Revision\" : 67\n\"Keys\" : 52\n\"Size\" : 61440\n\"Version\" : 3.7.0\n"
    );
    let table = "\
┌──────────┬──────────┬────────────┬────────────┬─────────┐
│   HASH   │ REVISION │ TOTAL KEYS │ TOTAL SIZE │ VERSION │
├──────────┼──────────┼────────────┼────────────┼─────────┤
│ 8a441bc7 │       67 │         52 │      61 kB │   3.7.0 │
└──────────┴──────────┴────────────┴────────────┴─────────┘
";
    assert_eq!(status("bbolt/mixed.db -w table"), table);
    assert_eq!(status("etcd/restored/member/snap/db"), "3b6cb08f, 24, 14, 25 kB, 3.7.0\n");
}

#[test]
fn snapshot_status_warns_about_wrong_checksum() {
    let script =
        r#"head -c 32 /dev/zero | cat "$GOLDEN/etcd/auth/member/snap/db" - > b; detcdutl snapshot status b 2>&1"#;
    assert!(Member::stopped().run(script).contains("is corrupt, use another backup"));
}

/// Overwrites a text in the store of the stopped member.
fn replace_in_store(member: &Member, original: &str, replacement: &str) {
    let file = "d/member/lmdb/data.mdb";
    member.run(&format!(
        "for offset in $(head -c 1000000 {file} | grep -abo {original} | cut -d : -f 1); do
           printf {replacement} | dd of={file} bs=1 seek=$offset conv=notrunc status=none
         done"
    ));
}

#[test]
fn verify_lists_corruption_and_salvage_saves_the_rest() {
    let mut member = Member::new();
    member.run(
        "for put in 'account old' 'account balance=1000' 'kept 1' 'gone 1' 'unknowable 1'; do detcdctl put $put; done",
    );
    member.run("detcdctl put kept 2; detcdctl del gone; detcdctl snapshot save good.db");
    member.stop();
    assert!(member.run("detcdutl verify d; detcdutl verify good.db").matches("problems: 0\n").count() == 2);
    member.assert_fails("head -c -32 good.db >cut.db; detcdutl verify cut.db", 1, "cut.db is corrupt");

    replace_in_store(&member, "balance=1000", "balance=9000");
    replace_in_store(&member, "unknowable", "Unknowable");
    let report = member.run("detcdutl verify d || echo exit $?");
    assert!(report.starts_with("table key, revision 3_0: corrupt value of key account\n"), "{report}");
    assert!(
        report.contains("rows are lost between revision 5 and revision 7") && report.ends_with("exit 1\n"),
        "{report}"
    );
    for command in ["defrag --data-dir d", "export --data-dir d --output-dir e", "snapshot restore d --data-dir e"] {
        member.assert_fails(&format!("detcdutl {command}"), 1, "checksum mismatch");
    }

    assert!(member.run("detcdutl verify d --salvage rest.db 2>&1").contains("lost key: account\n"));
    member.run("detcdutl verify rest.db; detcdutl snapshot restore rest.db --data-dir r");
    member.start("--data-dir r");
    assert_eq!(member.run("detcdctl get '' --prefix"), "kept\n2\n");
    assert!(member.run("detcdctl put new 1 -w json").contains("\"revision\":9"));
}

#[test]
fn salvage_replays_the_writes_that_are_only_in_the_wal() {
    let mut member = Member::new();
    member.run("detcdctl put account balance=1000; detcdctl put changed old; detcdctl put gone 1");
    member.stop();
    member.start("--data-dir d --backend-batch-interval 1h");
    member.run("detcdctl put changed new; detcdctl del gone; detcdctl put added last");
    member.kill();
    replace_in_store(&member, "balance=1000", "balance=9000");
    member.run("cp -a d no-wal; rm no-wal/member/wal/*.wal");

    let messages = member.run("detcdutl verify d --salvage rest.db 2>&1");
    for part in ["lost key: account\n", "may have had another outcome", "salvaged 2 keys at revision 7 "] {
        assert!(messages.contains(part), "{messages}");
    }
    member.run("detcdutl verify rest.db; detcdutl snapshot restore rest.db --data-dir r");
    member.start("--data-dir r");
    assert_eq!(member.run("detcdctl get '' --prefix"), "added\nlast\nchanged\nnew\n");

    let messages = member.run("detcdutl verify no-wal --salvage old.db 2>&1");
    assert!(messages.contains("only in the WAL") && messages.contains("2 keys at revision 4 "), "{messages}");
}

#[test]
fn survivor_with_a_corrupt_value_ranks_below_an_intact_one() {
    let mut member = Member::new();
    member.run("detcdctl put account balance=1000");
    member.stop();
    member.run("cp -a d good");
    replace_in_store(&member, "balance=1000", "balance=9000");
    let ranking = member.run("detcdutl survivors d good");
    assert!(ranking.contains("\nd     damaged") && ranking.contains("Best survivor: good\n"), "{ranking}");
}

#[test]
fn survivor_with_a_truncated_store_is_listed_and_its_wal_can_be_replayed() {
    let mut member = Member::new();
    member.stop();
    member.run("cp -a d old");
    member.start("--data-dir d");
    member.run("detcdctl put a 1");
    member.stop();
    let ranking = member.run("truncate -s 12288 d/member/lmdb/data.mdb; detcdutl survivors d old 2>&1");
    for part in
        ["\nd     unusable", "Best survivor: old\n", "restore old --from-data-dir d --accept-unconfirmed-history\n"]
    {
        assert!(ranking.contains(part), "{ranking}");
    }
    member.assert_fails("detcdutl survivors typo old", 1, "is not a data directory");
    member.run("detcdutl snapshot restore old --from-data-dir d --accept-unconfirmed-history --data-dir r");
    member.start("--data-dir r");
    assert_eq!(member.run("detcdctl get a"), "a\n1\n");
}

#[test]
fn survivor_without_a_store_is_advised_only_if_its_wal_is_the_newest() {
    let mut member = Member::new();
    member.run("detcdctl put a 1");
    member.stop();
    let ranking = member.run("cp -a d good; rm d/member/lmdb/data.mdb; detcdutl survivors d good 2>&1");
    assert!(ranking.contains("\nd     unusable") && !ranking.contains("To keep them"), "{ranking}");
    assert!(member.run("detcdutl survivors d 2>&1").contains("force it: its WAL can rebuild the store"));
    member.start("--data-dir d --force-new-cluster");
    assert_eq!(member.run("detcdctl get a"), "a\n1\n");
}

#[test]
fn survivor_with_a_corrupt_etcd_database_is_not_intact() {
    let mut member = Member::new();
    member.run("detcdctl put a $(seq -s - 900)");
    member.stop();
    let ranking = member.run(
        "detcdutl export --data-dir d --output-dir good; cp -a good page; cp -a good cut
         truncate -s 8192 cut/member/snap/db
         offset=$(grep -abo 1-2-3-4 page/member/snap/db | cut -d : -f 1)
         dd if=/dev/zero of=page/member/snap/db bs=4096 seek=$((offset / 4096)) count=1 conv=notrunc
         detcdutl survivors cut page good",
    );
    for part in ["\ngood  intact", "\npage  damaged", "\ncut   unusable"] {
        assert!(ranking.contains(part), "{ranking}");
    }
}

#[test]
fn verify_shows_what_a_corrupt_wal_would_lose() {
    let mut member = Member::new();
    member.run("detcdctl put stored 1");
    member.stop();
    member.run("cp d/member/lmdb/data.mdb old.mdb");
    member.start("--data-dir d");
    member.run("detcdctl put damaged 1; detcdctl put later 1");
    member.stop();
    member.run("cp old.mdb d/member/lmdb/data.mdb; LC_ALL=C sed -i s/damaged/Damaged/ d/member/wal/*.wal");
    let report = member.run("detcdutl verify d 2>&1 || echo exit $?");
    let loss = "keeps all revisions up to 2, and the next 2 entries. It loses entries 8 to 9";
    assert!(report.contains(loss) && report.ends_with("exit 1\n"), "{report}");
}

#[test]
fn verify_reports_a_stale_or_missing_store() {
    let mut member = Member::new();
    member.stop();
    member.run("cp d/member/lmdb/data.mdb old.mdb");
    member.start("--data-dir d --snapshot-count 1");
    // The copy is stale only once the WAL has a later snapshot. The first one may be at the copy's own index.
    eventually(|| {
        member.run("detcdctl put a 1");
        member.read("log").matches("saved snapshot to disk").count() >= 2
    });
    member.stop();
    assert!(member.run("cp old.mdb d/member/lmdb/data.mdb; detcdutl verify d || true").contains("the store is stale"));
    assert!(member.run("detcdutl survivors d").contains("\nd     damaged"));
    member.assert_fails("rm d/member/lmdb/data.mdb; detcdutl verify d --salvage x", 1, "nothing can be salvaged");
}

#[test]
fn salvage_keeps_authentication_enabled_and_recreates_a_lost_root_user() {
    let mut member = Member::new();
    member.run("detcdctl put k v; detcdctl user add root:pw; detcdctl auth enable");
    member.stop();
    replace_in_store(&member, "authEnabled", "authEnabler");
    replace_in_store(&member, "root", "roox");
    let warnings =
        member.run("detcdutl verify d --salvage rest.db 2>&1; detcdutl snapshot restore rest.db --data-dir r");
    assert!(warnings.contains("the backup has it enabled") && warnings.contains("user root is lost"), "{warnings}");
    member.run("grep -c root rest.db");
    member.start("--data-dir r");
    member.assert_fails("detcdctl get k", 1, "user name is empty");
    member.assert_fails("detcdctl --user root:pw get k", 2, "authentication failed");
}

#[test]
fn compressed_values_are_verified_salvaged_and_exported_with_a_quota_warning() {
    let mut member = Member::new();
    member.run("seq 100000 | sed 's/$/ is a line/' | head -c 1000000 | detcdctl put a");
    let value = member.run("detcdctl get a | cksum");
    member.stop();
    assert!(member.run("detcdutl verify d --salvage s.db").contains("problems: 0"));
    member.run("detcdutl snapshot restore s.db --data-dir r");
    assert!(!member.run("detcdutl export --data-dir d --output-dir e 2>&1").contains("Warning"));
    let output = member.run("detcdutl export --data-dir d --in-place --quota-backend-bytes 900kB 2>&1");
    assert!(output.contains("exceeds the quota of 900 kB"), "{output}");
    for directory in ["e", "r"] {
        member.start(&format!("--data-dir {directory}"));
        assert_eq!(member.run("detcdctl get a | cksum"), value, "{directory}");
    }
}

#[test]
fn headerless_wal_segment_starts_and_is_exported_with_a_warning() {
    let mut member = Member::new();
    member.run("detcdctl put k v");
    member.stop();
    // Splits the segment after its second record, the metadata.
    member.run(
        "cd d/member/wal; first=$(echo *.wal); end=$((24 + ($(od -An -j16 -N1 -tu1 $first) + 7) / 8 * 8))
         tail -c +$((end + 1)) $first > 0000000000000001-0000000000000000.wal; truncate -s $end $first",
    );
    for target in ["--output-dir e", "--in-place"] {
        let output = member.run(&format!("detcdutl export --data-dir d {target} 2>&1"));
        assert!(output.contains("0000000000000001-0000000000000000.wal has no header"), "{output}");
    }
    member.start("--data-dir e");
    assert_eq!(member.run("detcdctl get k --print-value-only").trim(), "v");
}

#[test]
fn export_warns_about_an_empty_last_segment_and_refuses_a_truncated_earlier_one() {
    let mut member = Member::new();
    member.stop();
    let export = "detcdutl export --data-dir d --in-place 2>&1";
    assert!(!member.run(export).contains("Warning"));
    member.run("touch d/member/wal/0000000000000001-0000000000000099.wal");
    assert!(member.run(export).contains("99.wal has no header"));
    member.run("truncate -s 100 d/member/wal/*00.wal; rm -f d/member/wal/watermark.tmp d/member/snap/db");
    for command in ["verify d", "export --data-dir d --output-dir e", "export --data-dir d --in-place"] {
        let output = member.run(&format!("! detcdutl {command} 2>&1"));
        assert!(output.contains("the segment is truncated"), "{command}: {output}");
    }
}

#[test]
fn export_at_shutdown_warns_if_it_exceeds_the_quota() {
    let mut member = Member::stopped();
    member.start("--data-dir d --quota-backend-bytes 2000000");
    member.run("for key in a b c; do head -c 1000000 /dev/zero | detcdctl put $key; done");
    eventually(|| member.run("detcdctl downgrade enable 3.6 2>&1 || true").contains("success"));
    member.stop();
    assert!(member.read("log").contains("export exceeds the quota"), "{}", member.read("log"));
}
