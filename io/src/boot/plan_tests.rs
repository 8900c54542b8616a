//! Table tests of the planner, covering directory states, flags and hosts.

use std::collections::BTreeMap;

use super::super::options::{Recovery, RunningCluster};
use super::*;

/// Adds a running cluster with the ID 5 and these members to the options.
fn with_running_cluster(options: StartOptions, members: &[(u64, &[&str])]) -> StartOptions {
    let member = |(id, urls): &(u64, &[&str])| Member {
        id: MemberId(*id),
        peer_urls: urls.iter().map(|&url| url.to_owned()).collect(),
        client_urls: vec!["http://c:1".to_owned()],
        ..Member::default()
    };
    let running = RunningCluster { cluster: ClusterId(5), members: members.iter().map(member).collect() };
    StartOptions { running_cluster: Some(running), ..options }
}

/// Marks one member of the running cluster as added but not started yet.
fn unstarted(mut options: StartOptions, id: u64) -> StartOptions {
    let running = options.running_cluster.as_mut().unwrap();
    running.members.iter_mut().find(|member| member.id == MemberId(id)).unwrap().client_urls.clear();
    options
}

const TWO_MEMBERS: &str = "a=http://1.1.1.1:2380,b=http://2.2.2.2:2380";
const DEFAULT: &str = "create 8e9e05c52164694d in cdf818194e3a8c32";

fn default_options() -> StartOptions {
    StartOptions {
        name: "default".to_owned(),
        initial_cluster: "default=http://localhost:2380".to_owned(),
        token: "etcd-cluster".to_owned(),
        state: ClusterState::New,
        advertise_peer_urls: url::parse_list("http://localhost:2380").unwrap(),
        learners_max: 1,
        recovery: Recovery::Ordinary,
        running_cluster: None,
        assigned: None,
        resolved: BTreeMap::new(),
    }
}

fn machine(arch: &str) -> Machine {
    Machine { arch: arch.to_owned(), unsupported_arch: None, fd_limit: 1024 }
}

fn member(wal: bool, store: bool, etcd_store: bool) -> DataDir {
    DataDir::Member(MemberDir {
        wal: Presence::when(wal),
        store: Presence::when(store),
        etcd_store: Presence::when(etcd_store),
        ..MemberDir::default()
    })
}

/// A directory whose import was interrupted after the store was renamed into place.
fn unfinished(wal: bool, etcd_store: bool) -> DataDir {
    let DataDir::Member(member_dir) = member(wal, true, etcd_store) else { unreachable!() };
    DataDir::Member(MemberDir { import_marker: Presence::Present, ..member_dir })
}

/// A directory with a WAL in `member/wal` although `--wal-dir` points elsewhere.
fn with_default_wal(wal: bool, store: bool, etcd_store: bool) -> DataDir {
    let DataDir::Member(member_dir) = member(wal, store, etcd_store) else { unreachable!() };
    DataDir::Member(MemberDir { default_wal: Presence::Present, ..member_dir })
}

/// Formats a result as the decision, then the reason or the IDs, then the warnings.
fn describe(result: &Result<StartPlan, StartRefusal>) -> String {
    match result {
        Err(refusal) => format!("refuse {}: {refusal}", refusal.reason()),
        Ok(start_plan) => {
            let mut text = match &start_plan.plan {
                Plan::Create(create) => format!("create {} in {}", create.member, create.cluster),
                Plan::Restart(restart) => format!("restart, store {:?}", restart.store),
                Plan::Import(import) => format!("import {import:?}"),
            };
            for warning in &start_plan.warnings {
                text += &format!("; {}", warning.message());
                if let Some((_, value)) = warning.field() {
                    text += &format!(" [{value}]");
                }
            }
            text
        }
    }
}

fn cluster(name: &str, initial_cluster: &str, advertise: &str) -> StartOptions {
    StartOptions {
        name: name.to_owned(),
        initial_cluster: initial_cluster.to_owned(),
        advertise_peer_urls: url::parse_list(advertise).unwrap(),
        ..default_options()
    }
}

fn existing(options: StartOptions) -> StartOptions {
    StartOptions { state: ClusterState::Existing, ..options }
}

/// Options for joining a running cluster of two members, one of which is the joining member.
fn joining_two_member_cluster() -> StartOptions {
    let joining = existing(cluster("b", TWO_MEMBERS, "http://localhost:2380"));
    with_running_cluster(joining, &[(7, &["http://1.1.1.1:2380"]), (9, &["http://2.2.2.2:2380"])])
}

fn resolving(mut options: StartOptions, host: &str, address: &str) -> StartOptions {
    options.resolved.insert(host.to_owned(), address.parse().unwrap());
    options
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|&name| name.to_owned()).collect()
}

#[test]
fn plan_for_each_directory_state() {
    let text = |text: &str| text.to_owned();
    let etcd_without_log = "refuse etcd_dir: data directory contains an etcd database (member/snap/db) but no WAL";
    let two_stores =
        "refuse damaged_dir: data directory contains two stores: member/lmdb (detcd) and member/snap/db (etcd)";
    let two_logs = "refuse wal_dir: data directory contains a WAL (member/wal), and --wal-dir contains another WAL";
    let log_inside =
        "refuse wal_dir: data directory has its WAL in member/wal, but --wal-dir points to a directory without a WAL";
    let store_missing = "restart, store Absent; the store is missing; rebuilding it from the WAL";
    let with_foreign = DataDir::Member(MemberDir {
        wal: Presence::Present,
        store: Presence::Present,
        foreign: names(&["lost+found"]),
        ..MemberDir::default()
    });
    let rows = [
        (DataDir::Absent, text(DEFAULT)),
        (DataDir::Empty, text(DEFAULT)),
        (
            DataDir::Foreign { names: names(&["a", "lost+found"]) },
            format!(
                "{DEFAULT}; found invalid file under data directory [a]; found invalid file under data directory [lost+found]"
            ),
        ),
        (member(false, false, false), text(DEFAULT)),
        (member(true, true, false), text("restart, store Present")),
        (member(true, false, false), text(store_missing)),
        (
            member(false, true, false),
            text("refuse damaged_dir: data directory contains a store (member/lmdb) but no WAL"),
        ),
        (member(true, false, true), text("import Full")),
        (member(false, false, true), text(etcd_without_log)),
        (member(true, true, true), text("import Reimport")),
        (member(false, true, true), text(two_stores)),
        (unfinished(true, true), text("import Finish")),
        (unfinished(true, false), text("import Finish")),
        (unfinished(false, true), text(two_stores)),
        (
            unfinished(false, false),
            text("refuse damaged_dir: data directory contains a store (member/lmdb) but no WAL"),
        ),
        // An existing store has run with the configured WAL, so the one in the default location is a leftover.
        (with_default_wal(true, true, false), text("restart, store Present")),
        (with_default_wal(true, false, true), text(two_logs)),
        (with_default_wal(true, false, false), text(two_logs)),
        (with_default_wal(false, false, true), text(log_inside)),
        (with_default_wal(false, true, false), text(log_inside)),
        (with_default_wal(false, false, false), text(log_inside)),
        (with_default_wal(true, true, true), text(two_stores)),
        (with_foreign, text("restart, store Present; found invalid file under data directory [lost+found]")),
        (
            DataDir::Foreign { names: names(&["lost+found", "member.restoring"]) },
            text("refuse damaged_dir: data directory contains an unfinished restore (member.restoring)"),
        ),
        (DataDir::Proxy, text("refuse proxy_dir: v2 http proxy has already been deprecated in 3.6")),
        (DataDir::MemberAndProxy, text("refuse proxy_dir: invalid datadir; both member and proxy directories exist")),
        (
            DataDir::InsideMember { names: names(&["snap", "wal"]) },
            text("refuse wrong_dir: data directory looks like a member subdirectory: it contains snap, wal"),
        ),
        (
            DataDir::Corrupt { path: text("d/member"), cause: text("not a directory") },
            text("refuse damaged_dir: data directory is corrupt: d/member: not a directory"),
        ),
        (
            DataDir::Inaccessible { path: text("d"), cause: text("read-only"), obstacle: None },
            text("refuse not_writable: cannot access data directory: d: read-only"),
        ),
        (
            DataDir::Locked { path: text("d/member/lock") },
            text("refuse locked: data directory is in use by another process: d/member/lock is locked"),
        ),
    ];
    for (data_dir, expected) in rows {
        assert_eq!(describe(&plan(&data_dir, &default_options(), &machine("amd64"))), expected, "{data_dir:?}");
    }
}

#[test]
fn cluster_flags_matter_only_without_a_wal() {
    let default_url = "http://localhost:2380";
    let two_members = TWO_MEMBERS;
    let rows = [
        (default_options(), DEFAULT),
        (
            StartOptions { token: "other".to_owned(), ..default_options() },
            "create db294881cbfac5de in 3243524c66c93892",
        ),
        (
            cluster("a", "default=http://localhost:2380", default_url),
            "refuse initial_cluster: couldn't find local name \"a\" in the initial cluster configuration",
        ),
        (
            cluster("default", "", default_url),
            "refuse initial_cluster: couldn't find local name \"default\" in the initial cluster configuration",
        ),
        (
            cluster("", "", default_url),
            "refuse initial_cluster: couldn't find local name \"\" in the initial cluster configuration",
        ),
        (
            cluster("a", "a", default_url),
            "refuse initial_cluster: error setting up initial cluster: URL scheme must be http, https, unix, or unixs: ",
        ),
        (
            cluster("a", "a=http://h", default_url),
            "refuse initial_cluster: error setting up initial cluster: URL address does not have the form \"host:port\": http://h",
        ),
        (
            cluster("a", "a=1.1.1.1:1", default_url),
            "refuse initial_cluster: error setting up initial cluster: parse \"1.1.1.1:1\": first path segment in URL cannot contain colon",
        ),
        (
            cluster("a", "a=http://1.1.1.1:2380", default_url),
            "refuse advertise_urls: --initial-cluster has a=http://1.1.1.1:2380 but missing from --initial-advertise-peer-urls=http://localhost:2380 (resolved urls: \"http://localhost:2380\" != \"http://1.1.1.1:2380\")",
        ),
        (
            cluster("a", "a=http://127.0.0.1:2380", default_url),
            "refuse advertise_urls: --initial-cluster has a=http://127.0.0.1:2380 but missing from --initial-advertise-peer-urls=http://localhost:2380 (resolved urls: \"http://localhost:2380\" != \"http://127.0.0.1:2380\")",
        ),
        (
            cluster("a", "a=http://1.1.1.1:1,a=http://1.1.1.1:2", "http://1.1.1.1:1"),
            "refuse advertise_urls: --initial-cluster has a=http://1.1.1.1:2 but missing from --initial-advertise-peer-urls=http://1.1.1.1:1 (len([\"http://1.1.1.1:1\"]) != len([\"http://1.1.1.1:1\" \"http://1.1.1.1:2\"]))",
        ),
        (
            cluster("a", "a=http://1.1.1.1:1", "http://1.1.1.1:1,http://1.1.1.1:2"),
            "refuse advertise_urls: --initial-advertise-peer-urls has http://1.1.1.1:2 but missing from --initial-cluster=a=http://1.1.1.1:1,a=http://1.1.1.1:2",
        ),
        (
            cluster("a", "a=http://1.1.1.1:1,a=http://1.1.1.1:1", "http://1.1.1.1:1"),
            "refuse advertise_urls: failed to resolve http://1.1.1.1:1 to match --initial-cluster=a=http://1.1.1.1:1 (len([\"http://1.1.1.1:1\"]) != len([\"http://1.1.1.1:1\" \"http://1.1.1.1:1\"]))",
        ),
        (
            cluster("a", "a=http://node:1", "http://1.1.1.1:1"),
            "refuse advertise_urls: --initial-cluster has a=http://node:1 but missing from --initial-advertise-peer-urls=http://1.1.1.1:1 (failed to resolve \"http://node:1\" (no such host))",
        ),
        (
            resolving(cluster("a", "a=http://node:1", "http://1.1.1.1:1"), "node:1", "2.2.2.2:1"),
            "refuse advertise_urls: --initial-cluster has a=http://node:1 but missing from --initial-advertise-peer-urls=http://1.1.1.1:1 (resolved urls: \"http://1.1.1.1:1\" != \"http://2.2.2.2:1\")",
        ),
        (
            resolving(cluster("a", "a=http://node:1", "http://1.1.1.1:1"), "node:1", "1.1.1.1:1"),
            "create 2afbcbb2bbf8a753 in 4c15ec20212ad250",
        ),
        (cluster("a", "a=http://node:1", "http://node:1"), "create 2afbcbb2bbf8a753 in 4c15ec20212ad250"),
        (
            cluster("a", "a=http://h:2,a=http://h:1", "http://h:1,http://h:2"),
            "create 86a6653ff6bf9585 in c9238b13cef678dc",
        ),
        (
            cluster("a", "a=http://1.1.1.1:1,b=http://1.1.1.1:1", "http://1.1.1.1:1"),
            "refuse initial_cluster: initial cluster a=http://1.1.1.1:1,b=http://1.1.1.1:1 has duplicate url",
        ),
        (cluster("a", two_members, "http://1.1.1.1:2380"), "create 9cb231a502b0f225 in 777a3fb06b62ab93"),
        (
            existing(default_options()),
            "refuse join: cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs",
        ),
        (
            existing(cluster("a", two_members, default_url)),
            "refuse join: cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs",
        ),
        (unstarted(joining_two_member_cluster(), 9), "create 9 in 5"),
        (joining_two_member_cluster(), "refuse already_bootstrapped: member 9 has already been bootstrapped"),
        (
            with_running_cluster(existing(cluster("b", two_members, default_url)), &[(7, &["http://1.1.1.1:2380"])]),
            "refuse join: error validating peerURLs: member count is unequal",
        ),
        (
            with_running_cluster(
                existing(cluster("b", two_members, default_url)),
                &[(7, &["http://1.1.1.1:2380"]), (9, &["http://2.2.2.3:2380"])],
            ),
            "refuse join: error validating peerURLs: unmatched member while checking PeerURLs (b=http://2.2.2.2:2380)",
        ),
        (
            StartOptions {
                learners_max: 0,
                running_cluster: Some(RunningCluster {
                    cluster: ClusterId(5),
                    members: vec![Member { id: MemberId(7), is_learner: true, ..Member::default() }],
                }),
                ..existing(cluster("a", "a=http://1.1.1.1:2380", default_url))
            },
            "refuse too_many_learners: membership: too many learner members in cluster",
        ),
        (
            // The running member has the ID derived from this URL and token, and has published client URLs.
            with_running_cluster(
                cluster("a", two_members, "http://1.1.1.1:2380"),
                &[(0x9cb2_31a5_02b0_f225, &["http://1.1.1.1:2380"])],
            ),
            "refuse already_bootstrapped: member 9cb231a502b0f225 has already been bootstrapped",
        ),
        (
            with_running_cluster(cluster("a", two_members, "http://1.1.1.1:2380"), &[(7, &["http://1.1.1.1:2380"])]),
            "create 9cb231a502b0f225 in 777a3fb06b62ab93",
        ),
        (
            existing(cluster("c", two_members, default_url)),
            "refuse initial_cluster: couldn't find local name \"c\" in the initial cluster configuration",
        ),
        (StartOptions { recovery: Recovery::ForceNewCluster, ..default_options() }, DEFAULT),
    ];
    let existing_member = member(true, true, false);
    for (options, expected) in rows {
        for fresh in [DataDir::Absent, DataDir::Empty, member(false, false, false)] {
            assert_eq!(describe(&plan(&fresh, &options, &machine("amd64"))), expected, "{options:?}");
        }
        let restart = describe(&plan(&existing_member, &options, &machine("amd64")));
        assert_eq!(restart, "restart, store Present", "an existing member must ignore {options:?}");
    }
}

#[test]
fn host_checks_precede_directory_checks() {
    let overridden = Machine { unsupported_arch: Some("riscv64".to_owned()), ..machine("riscv64") };
    let arch = "refuse unsupported_arch: Refusing to run etcd on unsupported architecture since ETCD_UNSUPPORTED_ARCH is not set";
    let fd_limit_error = "refuse fd_limit: file descriptor limit of etcd process is too low; please set higher";
    let rows = [
        (machine("amd64"), DEFAULT.to_owned()),
        (machine("arm64"), DEFAULT.to_owned()),
        (machine("ppc64le"), DEFAULT.to_owned()),
        (machine("s390x"), DEFAULT.to_owned()),
        (machine("riscv64"), arch.to_owned()),
        (machine("386"), arch.to_owned()),
        (
            overridden.clone(),
            format!("{DEFAULT}; running etcd on unsupported architecture since ETCD_UNSUPPORTED_ARCH is set [riscv64]"),
        ),
        (Machine { unsupported_arch: Some("arm64".to_owned()), ..machine("riscv64") }, arch.to_owned()),
        (Machine { fd_limit: 150, ..machine("amd64") }, fd_limit_error.to_owned()),
        (Machine { fd_limit: 151, ..machine("amd64") }, DEFAULT.to_owned()),
        (Machine { fd_limit: 150, ..machine("386") }, arch.to_owned()),
    ];
    for (machine, expected) in rows {
        assert_eq!(describe(&plan(&DataDir::Absent, &default_options(), &machine)), expected, "{machine:?}");
        if expected.starts_with("refuse") {
            let proxy = plan(&DataDir::Proxy, &default_options(), &machine);
            assert_eq!(describe(&proxy), expected, "the host is checked before the directory");
        }
    }
    assert!(plan(&DataDir::Absent, &default_options(), &overridden).unwrap().is_on_unsupported_arch());
    assert!(!plan(&DataDir::Absent, &default_options(), &machine("amd64")).unwrap().is_on_unsupported_arch());
}

#[test]
fn new_cluster_adds_its_initial_member_in_entry_one() {
    let Plan::Create(create) = plan(&DataDir::Absent, &default_options(), &machine("amd64")).unwrap().plan else {
        panic!("an absent directory must bootstrap a cluster");
    };
    let entries = create.entries();
    assert_eq!(entries.len(), 1);
    assert_eq!((entries[0].index.0, entries[0].term.0, entries[0].member), (1, 1, create.member));
    assert_eq!(
        String::from_utf8(entries[0].context.clone()).unwrap(),
        r#"{"id":10276657743932975437,"peerURLs":["http://localhost:2380"],"name":"default"}"#
    );
}

#[test]
fn refusal_hints_name_the_relevant_flag_or_cause() {
    let hints = [
        (DataDir::Proxy, default_options(), "--data-dir"),
        (DataDir::InsideMember { names: Vec::new() }, default_options(), "--data-dir"),
        (member(false, true, false), default_options(), "--wal-dir"),
        (DataDir::Locked { path: String::new() }, default_options(), "another detcd"),
        (DataDir::Absent, cluster("a", "b=http://h:1", "http://h:1"), "--name"),
        (DataDir::Absent, cluster("a", "a=http://h:1", "http://h:2"), "--initial-advertise-peer-urls"),
    ];
    for (data_dir, options, expected) in hints {
        let refusal = plan(&data_dir, &options, &machine("amd64")).unwrap_err();
        assert!(refusal.hint().contains(expected), "{refusal:?}: {}", refusal.hint());
        assert_eq!(refusal.exit_code(), 1);
    }
}
