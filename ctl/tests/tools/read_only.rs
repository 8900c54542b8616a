//! Tests of data directories on a read-only file system, as after a disk error or in a volume snapshot.

use std::io::Write as _;
use std::process::Command;

use crate::member::Member;
use crate::omitted_writes::{restore, write};

const UNSHARE: &str = "unshare --user --map-root-user --mount";

/// Runs `command` with `d` mounted read-only as `ro`.
fn read_only(command: &str) -> String {
    format!("mkdir -p ro; {UNSHARE} sh -ec 'mount --bind d ro; mount -o remount,bind,ro ro; {command}'")
}

#[test]
fn read_only_directory_is_read_unless_its_member_runs_and_is_never_changed() {
    if !Command::new("sh").args(["-c", &format!("{UNSHARE} true")]).output().unwrap().status.success() {
        // Write to stderr directly, because the test harness would capture `eprintln!`.
        let _ = writeln!(std::io::stderr(), "skipping the read-only directory: namespaces are not available (unshare)");
        return;
    }
    let mut member = Member::new();
    member.run("detcdctl snapshot save b; detcdctl put k first");
    assert!(member.run(&read_only("detcdutl history k ro --timeout 10ms 2>&1 || true")).contains("Waiting for"));
    member.stop();
    write(&mut member, "--data-dir d", "last", 1);

    assert!(member.run(&read_only("detcdutl history k ro")).contains("first"));
    assert!(member.run(&read_only("detcdutl verify ro; detcdutl survivors ro")).contains("Best survivor: ro"));
    for (arguments, value) in
        [("ro", "last"), ("ro --to-time \"0s ago\"", "last"), ("b --from-data-dir ro --to-revision 2", "first")]
    {
        let messages =
            member.run(&read_only(&format!("rm -rf copy; detcdutl snapshot restore {arguments} --data-dir copy 2>&1")));
        assert!(!messages.contains("Note"), "{messages}");
        assert_eq!(restore(&mut member, "copy").1, value);
    }
    for command in ["defrag", "migrate --target-version 3.6"] {
        member.assert_fails(
            &read_only(&format!("detcdutl {command} --data-dir ro")),
            1,
            "is on a read-only file system",
        );
    }
}
