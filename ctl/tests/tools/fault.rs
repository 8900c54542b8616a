//! Controls `detcd test-cluster` with `detcdctl fault`.

use detcd_launcher::{Process, Signal};
use serde_json::Value;

use crate::member::{Member, eventually};

/// Returns the process, and the shell prelude that points the tools at it.
fn start(shell: &Member) -> (Process, String) {
    shell.run("mkdir tmp");
    let process = shell.spawn("env TMPDIR=$PWD/tmp detcd test-cluster --port 0 2>log", "out");
    eventually(|| shell.read("out").ends_with('\n'));
    let addresses: Value = serde_json::from_str(&shell.read("out")).unwrap();
    (
        process,
        format!("export DETCD_CONTROL={} ETCDCTL_ENDPOINTS={}\n", addresses["control"], addresses["endpoints"][0]),
    )
}

#[test]
fn tutorial_loses_a_deposit_only_without_fencing() {
    let shell = Member::stopped();
    let (mut process, prelude) = start(&shell);
    let blocks = include_str!("../../../docs/fault-injection.md").split("```sh\n").skip(1);
    let script: String = blocks.map(|block| block.split("```").next().unwrap()).collect();
    assert_eq!(shell.run(&format!("{prelude}{script}")), "expected 130, found 110\nexpected 130, found 130\n");
    shell.assert_fails(&format!("{prelude}detcdctl fault kill 3"), 1, "use 0 to 2");
    shell.assert_fails(&format!("{prelude}detcdctl fault restore"), 1, "no backup");
    process.signal(Signal::SIGTERM);
    assert_eq!((process.wait().code(), shell.run("ls tmp").as_str()), (Some(0), ""));
}

#[test]
fn seed_determines_the_chaos_schedule() {
    let shell = Member::stopped();
    let (_process, prelude) = start(&shell);
    let fault =
        |command: &str| serde_json::from_str::<Value>(&shell.run(&format!("{prelude}detcdctl fault {command}")));
    let [first, other, again] = [1, 2, 1].map(|seed| {
        fault("reset").and_then(|_| fault(&format!("chaos --seed {seed} --interval 5ms"))).unwrap();
        let history = || fault("status").unwrap()["history"].as_array().unwrap().clone();
        eventually(|| 12 <= history().len());
        Vec::from_iter(history()[2..12].iter().map(|event| event["command"].to_string()))
    });
    assert!(first == again && first != other, "{first:?} {other:?} {again:?}");
    assert!(first.iter().all(|command| shell.read("out").contains(command)));
}

#[test]
fn lease_list_works_without_a_quorum_but_warns() {
    let shell = Member::stopped();
    let (_process, prelude) = start(&shell);
    shell.run(&format!("{prelude}detcdctl lease grant 600"));
    let list = || shell.run(&format!("{prelude}detcdctl lease list 2>&1"));
    eventually(|| list().starts_with("found 1 leases\n"));
    shell.run(&format!("{prelude}detcdctl fault kill 1 && detcdctl fault kill 2"));
    let output = list();
    assert!(output.starts_with("Warning: the list of leases may be stale"), "{output}");
    assert!(output.contains("\nfound 1 leases\n"), "{output}");
    // This is as long as the member would wait for a leader, if it did not know the deadline.
    let hurried = format!("{prelude}ETCDCTL_COMMAND_TIMEOUT=1s detcdctl lease list 2>&1 || true");
    eventually(|| shell.run(&hurried).contains("\nfound 1 leases\n"));
}

#[test]
fn production_member_has_no_control_api() {
    let member = Member::new();
    for port in ["unix://c:1", "unix://p:1"] {
        member.assert_fails(&format!("detcdctl fault nospace --control {port}"), 2, "404");
    }
}
