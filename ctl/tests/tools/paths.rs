//! Tests that the server and both tools treat paths as bytes, so that non-UTF-8 file names work.

use crate::member::{Member, eventually};

/// A shell word for the byte 0xFF.
const X: &str = r#""$(printf '\377')""#;

#[test]
fn data_survives_backup_restore_and_export_in_non_utf8_directories() {
    let mut member = Member::stopped();
    member.start(&format!("--data-dir d{X} --wal-dir=w{X}"));
    member
        .run(&format!("detcdctl put a 1; detcdctl snapshot save b{X}; test -d d{X}/member; ls w{X}/*.wal >/dev/null"));
    member.stop();
    member.run(&format!(
        "detcdutl snapshot status b{X}; detcdutl hashkv d{X}; detcdutl defrag --data-dir d{X}
         detcdutl export --data-dir d{X} --wal-dir w{X} --output-dir e{X}
         detcdutl snapshot restore b{X} --data-dir r{X} --wal-dir rw{X}
         detcdutl snapshot restore b{X} --name n{X}; test -d n{X}.etcd"
    ));
    for flags in [format!("--data-dir r{X} --wal-dir rw{X}"), format!("--data-dir e{X}"), format!("--name n{X}")] {
        member.start(&flags);
        assert_eq!(member.run("detcdctl get a"), "a\n1\n", "{flags}");
    }
}

#[test]
fn env_vars_keys_sockets_and_log_files_accept_non_utf8_paths() {
    let member = Member::stopped();
    member.run(&format!("echo secret > jwt{X}; echo 'name: from-file' > conf{X}; echo 'max-txn-ops: x' >> conf{X}"));
    member.assert_fails(&format!("detcd --config-file conf{X}"), 1, "max-txn-ops");
    member.assert_fails(&format!("ETCD_CONFIG_FILE=conf{X} detcd"), 1, "max-txn-ops");
    let _running = member.spawn(
        &format!(
            "env ETCD_DATA_DIR=d{X} ETCD_{X}={X} detcd --listen-peer-urls unix://p:1 --auto-tls \
             --listen-client-urls unix://c{X}:1,unixs://localhost:1 --advertise-client-urls unix://c{X}:1 \
             --auth-token jwt,sign-method=HS256,priv-key=jwt{X} --log-outputs stderr,log{X}"
        ),
        "log",
    );
    eventually(|| ["ready to serve", "fatal"].iter().any(|end| member.read("log").contains(end)));
    member.run(&format!("test -S c{X}:1; test -s log{X}; ETCDCTL_ENDPOINTS=unix://c{X}:1 detcdctl put a 1"));
    let files = format!("d{X}/fixtures/client");
    member.run(&format!(
        "ETCDCTL_ENDPOINTS=unixs://localhost:1 ETCDCTL_KEY={files}/key.pem \
         detcdctl --cert {files}/cert.pem --cacert {files}/cert.pem --insecure-skip-tls-verify get a"
    ));
}

#[test]
fn member_refuses_to_bootstrap_next_to_lossily_named_data_dir() {
    let mut member = Member::stopped();
    member.start("--data-dir d\u{fffd}");
    member.run("detcdctl put a 1");
    member.stop();
    let urls = "--listen-client-urls unix://c:1 --advertise-client-urls unix://c:1 --listen-peer-urls unix://p:1";
    member.assert_fails(&format!("timeout 60 detcd {urls} --data-dir d{X}"), 1, "rename that directory");
    member.run(&format!("mv d\u{fffd} d{X}"));
    member.start(&format!("--data-dir d{X}"));
    assert_eq!(member.run("detcdctl get a"), "a\n1\n");
}
