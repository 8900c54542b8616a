//! Crashes an import of an etcd data directory at every crash point in turn.

use std::path::Path;

use detcd_sim::import::{Files, run_scenario};
use detcd_sim::machine::CrashPoint;

/// An import makes reads, writes, syncs and renames. This lower bound detects a sweep that has lost coverage.
const POINTS_MIN: usize = 120;
/// The data that survives a power cut is random, so each crash point runs with this many seeds.
const SEEDS_PER_POINT: u64 = 3;

fn files(case: &str) -> Files {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/etcd").join(case);
    let mut files = Files::new();
    for subdir in ["member/wal", "member/snap"] {
        for entry in std::fs::read_dir(root.join(subdir)).expect("the directory is in the repository") {
            let path = entry.expect("the directory entry is readable").path();
            let name = path.strip_prefix(&root).expect("the path is under the root").to_owned();
            files.insert(name, std::fs::read(&path).expect("the file is readable"));
        }
    }
    files
}

fn sweep(case: &str) {
    let files = files(case);
    let baseline = run_scenario(&files, None, 1).expect("the import succeeds without a crash");
    assert!(!baseline.tables.is_empty());
    let points = CrashPoint::around(1..=baseline.calls);
    assert!(points.len() >= POINTS_MIN, "only {} points", points.len());
    for point in points {
        for seed in 0..SEEDS_PER_POINT {
            match run_scenario(&files, Some(point), seed) {
                Ok(imported) => assert!(imported.tables == baseline.tables, "{point:?}, seed {seed}: tables differ"),
                Err(violation) => panic!("{point:?}, seed {seed}: {violation}"),
            }
        }
    }
}

#[test]
fn import_survives_crash_at_every_call() {
    sweep("killed");
}

#[test]
fn import_of_restored_directory_survives_crash_at_every_call() {
    sweep("restored");
}
