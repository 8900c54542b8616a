//! Tests that `tests/cluster.sh` (`make cluster`) reports members that fail, and why.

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
fn script_fails_if_members_do_not_start() {
    let (mut command, directory) = cluster("absent", Path::new("/nonexistent/detcd"));
    let output = command.output().unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let stderr = String::from_utf8(output.stderr).unwrap();
    for member in ["m0", "m1", "m2"] {
        assert!(stderr.contains(&format!("{member} ended with status 127; the end of ")), "{stderr}");
    }
    assert!(
        stderr.contains("/m0.log:") && stderr.contains("/nonexistent/detcd"),
        "expected the log's path and tail: {stderr}"
    );
}

#[test]
fn member_exit_is_reported_while_others_keep_running() {
    let detcd = std::env::temp_dir().join(format!("detcd-cluster-fake-{}", std::process::id()));
    std::fs::write(&detcd, "case $2 in m1) echo no space >&2; exit 3 ;; *) exec sleep 600 ;; esac\n").unwrap();
    std::fs::set_permissions(&detcd, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let (mut command, directory) = cluster("partly", &detcd);
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr_lines = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(stderr_lines.any(|line| line.starts_with("m1 ended with status 3; the end of ")));
    assert_eq!(stderr_lines.next().as_deref(), Some("no space"));
    assert_eq!(child.try_wait().unwrap(), None, "the other members keep running");
    assert!(Command::new("kill").arg(child.id().to_string()).status().unwrap().success());
    assert_eq!(child.wait().unwrap().code(), Some(1));
    std::fs::remove_dir_all(&directory).unwrap();
    std::fs::remove_file(&detcd).unwrap();
}
