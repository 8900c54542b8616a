//! Tests of per-prefix quotas, from the perspective of administrators and tenants.

use crate::member::{Member, eventually};

const FULL: &str = "etcdserver: mvcc: database space exceeded";

#[test]
fn exceeded_quota_returns_matching_error_only_for_its_prefix() {
    let member = Member::new();
    member.run("detcdctl put a/1 x; detcdctl quota set a/ --keys 2; detcdctl quota set a/ --bytes 12");
    let expected_list = r#"[{"prefix":"a/","bytes":4,"max_bytes":12,"keys":1,"max_keys":2,"max_rate":null}]"#;
    eventually(|| member.run("detcdctl quota list -w json").trim() == expected_list);
    member.assert_fails(r"printf '\nput a/2 x\nput a/3 x\n\n\n' | detcdctl txn", 1, FULL);
    member.run(r"printf '\nput a/2 x\n\nput a/3 x\n\n' | detcdctl txn");
    member.assert_fails("detcdctl put a/3 x", 1, FULL);
    member.assert_fails("detcdctl put a/2 123456", 1, FULL);
    assert_eq!(member.run("detcdctl put a/2 12345; detcdctl put b/1 123456789012; detcdctl alarm list"), "OK\nOK\n");
    member.run("detcdctl quota set a/ --bytes 1; detcdctl put a/2 smal; detcdctl del a/1");

    member.run("detcdctl quota set a/ --bytes none --rate 0; detcdctl get '' --prefix; detcdctl get b/1");
    for command in
        ["detcdctl get a/2", "detcdctl del a/none", "detcdctl put a/2 x", r"printf '\nget a/2\n\n\n' | detcdctl txn"]
    {
        member.assert_fails(command, 1, "etcdserver: too many requests");
    }
    member.assert_fails("detcdctl get a/2", 1, "Hint: the request had no effect");
    member.run("detcdctl del a/2; detcdctl quota remove a/; detcdctl put a/4 x");
    member.assert_fails("detcdctl quota remove a/", 1, "has no quota");
    member.assert_fails(r#"detcdctl put /_detcd/quota/a/ '{"key":1}'"#, 1, "unknown field `key`");
}

#[test]
fn only_admins_change_quotas_and_permissions_are_checked_first() {
    let member = Member::new();
    member
        .run("detcdctl user add root:p; detcdctl user add all:p; detcdctl user add stranger:p; detcdctl role add all");
    member.run("detcdctl role grant-permission all readwrite '' --prefix; detcdctl user grant-role all all; detcdctl auth enable");
    member.assert_fails("detcdctl --user all:p put /_detcd/quota/a/ {}", 1, "permission denied");
    member.run("detcdctl --user all:p del '' --prefix; detcdctl --user root:p quota set a/ --keys 0");
    for command in ["all:p quota remove a/", "all:p quota list", "all:p del / --prefix", "stranger:p put a/1 x"] {
        member.assert_fails(&format!("detcdctl --user {command}"), 1, "permission denied");
    }
    member.assert_fails("detcdctl --user all:p put a/1 x", 1, FULL);
}

#[test]
fn kubernetes_quota_limits_events_in_proportion_to_the_backend_quota() {
    let member = Member::new();
    member.run("detcdctl quota kubernetes --etcd-prefix other/");
    let list = member.run("detcdctl quota kubernetes -w json");
    for expected in [r#""/registry/events/""#, r#""/other/events/""#, r#""max_bytes":268435456"#, r#""max_rate":291"#] {
        assert!(list.contains(expected), "{list}");
    }
}
