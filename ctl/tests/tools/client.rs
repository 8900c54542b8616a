//! Tests of the client against members that hang, die and restart.

use detcd_launcher::Signal;

use crate::member::{Member, eventually};

#[test]
fn write_skips_hung_and_unreachable_members() {
    let (hanging, member) = (Member::new(), Member::new());
    hanging.process().pause();
    let endpoints = format!("unix://{},unix://gone,unix://c:1", hanging.path("c:1").display());
    assert_eq!(member.run(&format!("ETCDCTL_ENDPOINTS={endpoints} detcdctl put a 1")), "OK\n");
    hanging.process().signal(Signal::SIGCONT);
    assert_eq!([hanging.run("detcdctl get a"), member.run("detcdctl get a")], ["", "a\n1\n"]);
}

#[test]
fn snapshot_save_reports_unreachable_member_and_keeps_old_backup() {
    let member = Member::stopped();
    member.assert_fails(
        "echo old > b; ETCDCTL_COMMAND_TIMEOUT=1s detcdctl snapshot save b",
        5,
        "Hint: cannot reach unix://c:1",
    );
    assert_eq!(member.run("ls; cat b"), "b\nold\n");
}

#[test]
fn watch_delivers_each_event_once_across_restart_that_invalidates_token() {
    let mut member = Member::new();
    member.run("detcdctl put a 1; detcdctl user add root:r; detcdctl auth enable");
    let watch = member.spawn("detcdctl --user root:r watch a --rev 1 2>errors", "seen");
    eventually(|| member.read("seen") == "PUT\na\n1\n");
    watch.pause();
    // Persist the store, so that WAL replay does not recreate the token.
    member.run("detcdctl --user root:r compaction 2 --physical");
    member.start("--data-dir d");
    member.run("detcdctl --user root:r put a 2");
    watch.signal(Signal::SIGCONT);
    eventually(|| member.read("seen").contains('2'));
    assert_eq!(member.read("seen"), "PUT\na\n1\nPUT\na\n2\n");
}

#[test]
fn lock_passes_to_waiter_only_after_release_even_across_restart() {
    let mut member = Member::new();
    let mut holder = member.spawn("detcdctl lock job --ttl 120", "holder");
    eventually(|| member.read("holder").starts_with("job/"));
    let mut waiter = member.spawn("detcdctl lock job --ttl 120 -- sh -c 'cat state; exit 7' 2>errors", "next");
    eventually(|| member.run("detcdctl get job/ --prefix").matches("job/").count() == 2);
    member.start("--data-dir d");
    member.run("echo done > state");
    holder.signal(Signal::SIGTERM);
    assert_eq!(
        (holder.wait().code(), waiter.wait().code(), member.read("next").as_str()),
        (Some(0), Some(7), "done\n")
    );
    assert_eq!(member.run("detcdctl lease list"), "found 0 leases\n");
}

#[test]
fn lock_holder_exits_when_it_cannot_renew_its_session() {
    let member = Member::new();
    let mut holder = member.spawn("env ETCDCTL_COMMAND_TIMEOUT=3s detcdctl lock job --ttl 4", "holder");
    eventually(|| member.read("holder").starts_with("job/"));
    member.process().pause();
    assert_eq!(holder.wait().code(), Some(1));
    assert!(member.read("holder").ends_with("Error: session expired\n"));
}

#[test]
fn txn_accepts_bom_and_crlf_but_rejects_truncated_input() {
    let member = Member::new();
    assert_eq!(
        member.run(r#"printf '\357\273\277LEASE("a")="0"\r\n\r\nput a 1\r\n\r\n\r\n' | detcdctl txn"#),
        "SUCCESS\n\nOK\n"
    );
    member.assert_fails(r"printf '\nput a 2\n' | detcdctl txn", 3, "nothing was executed");
    assert_eq!(member.run("detcdctl get a"), "a\n1\n");
}

#[test]
fn completion_script_lists_output_formats() {
    for tool in ["detcdctl", "detcdutl"] {
        let script = Member::stopped().run(&format!("{tool} completion zsh"));
        assert!(script.contains("(simple fields json protobuf table)"), "{tool}");
    }
}

#[test]
fn member_dry_run_reports_fault_tolerance_and_changes_nothing() {
    let member = Member::new();
    let (before, add) = (member.run("detcdctl member list"), "detcdctl member add b --peer-urls unix://b:2 --dry-run");
    let expected = "Now: 1 of 1 voters reachable, quorum 1, fault tolerance 0\n\
                    As a learner: 1 of 1 voters reachable, quorum 1, fault tolerance 0\n\
                    After promotion: 2 of 2 voters reachable, quorum 2, fault tolerance 0\n\
                    Dry run: the membership is unchanged\n";
    assert_eq!(member.run(&format!("{add} --learner")), expected);
    member.assert_fails(&format!("{add} >&2"), 1, "Until it starts: 1 of 2 voters reachable, quorum 2, NO QUORUM");
    let id = before.split(',').next().unwrap();
    member.assert_fails(&format!("detcdctl member remove {id} --dry-run >&2"), 1, "After the removal: 0 of 0 voters");
    member.assert_fails("detcdctl member remove 1 --dry-run", 1, "member 1 not found");
    assert_eq!(member.run("detcdctl member list"), before);
}

#[test]
fn restore_accepts_the_data_dir_of_a_member_that_only_waited_to_join() {
    let member = Member::new();
    member.run("detcdctl snapshot save b 2>&1; mkdir -p r/member/wal; touch r/member/lock r/member/pending-id");
    member.assert_fails("detcdutl snapshot restore b --data-dir r", 1, "data-dir not empty");
    member.run("rmdir r/member/wal; detcdutl snapshot restore b --data-dir r 2>&1 && test ! -e r/member/pending-id");
}

#[test]
fn snapshot_save_without_a_quorum_succeeds_and_warns() {
    const LOGGED: &str = "the snapshot may lack recent writes";
    let save = "detcdctl snapshot save b 2>warnings";
    let mut member = Member::stopped();
    // A busy machine must not make a healthy member miss its barrier, which gets an election timeout.
    member.start("--data-dir d --election-timeout 3000");
    member.run("detcdctl put k v");
    let output = member.run(save);
    assert!(member.read("warnings").is_empty() && !member.read("log").contains(LOGGED));

    // The second voter never starts. The member first still takes itself for the leader, and then has none.
    member.run("detcdctl member add absent --peer-urls unix://p:2");
    for round in 1..=2 {
        assert_eq!(member.run(save), output);
        assert!(member.read("warnings").contains("may lack recent writes"), "{}", member.read("warnings"));
        eventually(|| member.read("log").matches(LOGGED).count() == round);
        assert!(member.run("detcdutl history k b").contains("PUT k"));
        eventually(|| member.run("detcdctl endpoint status -w fields").contains("\"Leader\" : 0\n"));
    }
    assert!(member.read("warnings").contains("has no leader"), "{}", member.read("warnings"));
}

#[test]
fn member_commands_take_the_name_of_a_member() {
    for name in ["node-1", "db1"] {
        let mut member = Member::stopped();
        member.start(&format!("--name {name}"));
        let id = member.run("detcdctl member list | cut -d , -f 1").trim().to_owned();
        assert!(member.run(&format!("detcdctl move-leader {name}")).ends_with(&format!(" to {id}\n")));
        assert!(member.run(&format!("detcdctl member update {name} --peer-urls unix://p:1")).contains(&id));
        member.assert_fails(&format!("detcdctl member promote {name}"), 1, "can only promote a learner");
        member.assert_fails(&format!("detcdctl member remove {name} --dry-run >&2"), 1, "After the removal");
        member.run("detcdctl member add m --learner --peer-urls unix://p:2");
        for unknown in ["other", "''"] {
            member.assert_fails(&format!("detcdctl member remove {unknown}"), 128, &format!("\"{name}\" is {id}"));
        }
    }
}

#[test]
fn status_on_a_terminal_shows_the_version_of_detcd() {
    let output = Member::new().run_on_terminal("detcdctl endpoint status", 80);
    assert!(output.contains(&format!("version    detcd {}, as etcd 3.7", env!("CARGO_PKG_VERSION"))), "{output}");
}

#[test]
fn help_on_a_terminal_wraps_between_words() {
    let member = Member::stopped();
    for command in ["detcdctl --help", "detcdctl options", "detcdctl recover -h", "detcdutl snapshot restore --help"] {
        let piped = member.run(command);
        for columns in [60, 80] {
            let wrapped = member.run_on_terminal(command, columns);
            assert!(wrapped.lines().all(|line| line.chars().count() <= columns.into()), "{wrapped}");
            assert!(wrapped.split_whitespace().eq(piped.split_whitespace()), "{wrapped}");
        }
    }
}
