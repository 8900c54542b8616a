//! Tests that `tests/cluster.sh` (`make cluster`) reports members that fail, and why.
#![allow(clippy::unwrap_used)]

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Returns a command that runs the script with the binary `detcd`, and the members' directory.
fn cluster(name: &str, detcd: &Path) -> (Command, PathBuf) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster.sh");
    let directory = std::env::temp_dir().join(format!("detcd-cluster-{name}-{}", std::process::id()));
    let mut command = Command::new("sh");
    command.arg(script).arg(detcd).arg(&directory);
    (command, directory)
}

#[test]
fn members_that_do_not_start_fail_the_script() {
    let (mut command, directory) = cluster("absent", Path::new("/nonexistent/detcd"));
    let ended = command.output().unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
    assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    let said = String::from_utf8(ended.stderr).unwrap();
    for member in ["m0", "m1", "m2"] {
        assert!(said.contains(&format!("{member} ended with status 127; the end of ")), "{said}");
    }
    assert!(said.contains("/m0.log:") && said.contains("/nonexistent/detcd"), "where the log is, and its end: {said}");
}

#[test]
fn a_member_that_ends_is_told_of_while_the_others_go_on() {
    let detcd = std::env::temp_dir().join(format!("detcd-cluster-fake-{}", std::process::id()));
    std::fs::write(&detcd, "case $2 in m1) echo no room >&2; exit 3 ;; *) exec sleep 600 ;; esac\n").unwrap();
    std::fs::set_permissions(&detcd, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let (mut command, directory) = cluster("partly", &detcd);
    let mut running = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut told = BufReader::new(running.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(told.any(|line| line.starts_with("m1 ended with status 3; the end of ")));
    assert_eq!(told.next().as_deref(), Some("no room"));
    assert_eq!(running.try_wait().unwrap(), None, "the others go on");
    assert!(Command::new("kill").arg(running.id().to_string()).status().unwrap().success());
    assert_eq!(running.wait().unwrap().code(), Some(1));
    std::fs::remove_dir_all(&directory).unwrap();
    std::fs::remove_file(&detcd).unwrap();
}
