//! Runs a sample of fault-injected cluster simulations with all oracles, including the linearizability check.
//!
//! `--cfg madsim` replaces tokio for a whole build, so the simulator is built by a nested cargo.
//! `SIM_SEED`, `SIM_COUNT` and `SIM_KIND` select the runs, and `SIM_COUNT=0` skips them.

use std::env;
use std::path::Path;
use std::process::{Command, Stdio};

fn setting(name: &str, default: &str) -> String {
    env::var(name).ok().filter(|value| !value.is_empty()).unwrap_or_else(|| default.to_owned())
}

#[test]
fn simulated_clusters_keep_their_invariants() {
    let count = setting("SIM_COUNT", "4");
    if count == "0" {
        return;
    }
    let mut cargo = Command::new(env!("CARGO"));
    // Build scripts track these, so inheriting them would make this build and `make sim` invalidate each other.
    for (name, _) in env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    let jobs = std::thread::available_parallelism().unwrap().to_string();
    let output = cargo
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap())
        .env_remove("CARGO_ENCODED_RUSTFLAGS")
        .env("RUSTFLAGS", setting("SIM_CFG", "--cfg madsim"))
        .args(["run", "--package", "detcd-sim", "--profile", &setting("SIM_PROFILE", "sim-quick"), "--target-dir"])
        .arg(Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("sim"))
        .args(["--", "--kind", &setting("SIM_KIND", "cluster"), "--seed", &setting("SIM_SEED", "1")])
        .args(["--count", &count, "--jobs", &jobs])
        // Shows the progress of a build that takes minutes.
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    // The report of a failed seed has the command that repeats it.
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains(&format!("{count} passed")), "{report}");
}
