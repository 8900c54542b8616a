//! Tests of `top`, `diagnose` and `endpoint status --explain`.

use serde_json::{Value, json};

use crate::member::{Member, eventually};

fn reports(text: &str) -> Vec<Value> {
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

#[test]
fn top_reports_live_usage_and_backup_history() {
    let member = Member::new();
    member.run("detcdctl put /r/pods/a 12345678901; detcdctl put /r/pods/b 1; detcdctl put /r/gone/a 1; detcdctl del /r/gone/a");
    let _watchers = ["one", "two"].map(|name| member.spawn("detcdctl watch /r/pods/ --prefix --rev 1", name));
    eventually(|| !member.read("one").is_empty() && !member.read("two").is_empty());
    let _top = member.spawn("detcdctl top -n 0 --interval 100ms -w json", "top");
    eventually(|| !reports(&member.read("top")).is_empty());
    member.run("detcdctl put /r/pods/b 22");
    let report_with_write = || reports(&member.read("top")).into_iter().find(|report| report["writes"] == 1);
    eventually(|| report_with_write().is_some() && member.read("top").contains(r#"{"name":"Put","requests":1}"#));
    eventually(|| member.read("top").contains(r#""clients":[{"name":"127.0.0.1","writes":1,"sent":15}]"#));
    for own_call in ["Writers", "WatchedRanges", "Status"] {
        assert!(!member.read("top").contains(own_call), "{own_call}");
    }
    let live = report_with_write().unwrap();
    assert_eq!(live["prefixes"], json!([{"name": "/r/pods/*", "keys": 2, "size": 31, "writes": 1, "written": 11}]));
    assert_eq!(live["largest_keys"][0], json!({"name": "/r/pods/a", "size": 20}));
    assert_eq!(live["watched"], json!([{"name": "/r/pods/*", "watchers": 2, "events": 2, "sent": 22}]));

    member.run("detcdctl snapshot save bad; truncate -s -32 bad; truncate -s +32 bad");
    for command in ["top", "hashkv"] {
        assert!(member.run(&format!("detcdutl {command} bad 2>&1")).contains("is corrupt, use another backup"));
    }

    let stored = reports(&member.run("detcdctl snapshot save b; detcdutl top b -w json"));
    let pods = json!({"name": "/r/pods/*", "keys": 2, "size": 31, "writes": 3, "written": 41});
    assert_eq!(
        stored[0]["prefixes"],
        json!([pods, {"name": "/r/gone/*", "keys": 0, "size": 0, "writes": 2, "written": 19}])
    );
}

#[test]
fn diagnose_includes_settings_and_log_only_for_admins_and_no_secrets() {
    let mut member = Member::stopped();
    member.start("--data-dir d --max-txn-ops 77 --cors http://anna:hush@example.test:80");
    member.run("detcdctl put a hush; detcdctl user add root:hush; detcdctl user add app:hush; detcdctl role add app");
    member.run(
        "detcdctl role grant-permission app read '' --prefix; detcdctl user grant-role app app; detcdctl auth enable",
    );
    let full_report = member.run("detcdctl --user root:hush diagnose r.tgz; tar xzOf r.tgz");
    for part in [
        "\nmax-txn-ops=77\n",
        "\ncors=",
        "ready to serve client requests",
        "etcd_server_has_leader 1",
        "\"dbSize\"",
        "\"peerURLs\"",
    ] {
        assert!(full_report.contains(part), "{part}");
    }
    assert!(!full_report.contains("hush"));
    let partial_report = member.run("detcdctl --user app:hush diagnose r.tgz; tar xzOf r.tgz");
    assert!(
        partial_report.contains("incomplete report from")
            && partial_report.contains(": etcdserver: permission denied")
            && !partial_report.contains("ready to serve client requests")
    );
    assert!(
        member
            .run("detcdctl --user app:hush top --interval 1ms 2>&1")
            .contains("omitted: etcdserver: permission denied")
    );
}

#[test]
fn status_reports_nearly_full_quota_only_with_explain() {
    let mut member = Member::stopped();
    member.start("--data-dir d --quota-backend-bytes 1200000");
    member.run("head -c 1000000 /dev/urandom | detcdctl put a");
    eventually(|| member.run("detcdctl endpoint status --explain 2>&1").contains("of its quota of 1.1 MiB"));
    assert_eq!(member.run("detcdctl endpoint status 2>&1").lines().count(), 1);
}

#[test]
fn without_leader_status_reports_it_and_top_times_out() {
    let member = Member::new();
    member.run("detcdctl member add absent --peer-urls unix://absent:1");
    eventually(|| member.run("detcdctl endpoint status --cluster --explain 2>&1").contains("has no leader"));
    member.assert_fails("ETCDCTL_COMMAND_TIMEOUT= timeout 60 detcdctl top --cluster", 1, "deadline exceeded");
}
