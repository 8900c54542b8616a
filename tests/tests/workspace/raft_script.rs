//! Runs the data-driven Raft scripts in `scripts/raft`. Each file's name states the behaviour it checks.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use std::collections::BTreeSet;
use std::path::PathBuf;

use detcd_core::raft::Ignored;
use detcd_tests::script;

fn scripts() -> Vec<PathBuf> {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("scripts/raft");
    let mut paths: Vec<_> = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    paths.sort();
    paths
}

#[test]
fn every_script_matches_its_recorded_output() {
    let failures: Vec<_> = scripts().iter().filter_map(|path| script::check(path).err()).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(25 <= scripts().len());
}

#[test]
fn every_ignore_reason_is_covered_by_a_script() {
    let ignored_in = |path: &PathBuf| script::run(&std::fs::read_to_string(path).unwrap()).unwrap().ignored;
    let seen: BTreeSet<_> = scripts().iter().flat_map(ignored_in).collect();
    let unseen: Vec<_> = Ignored::ALL.into_iter().filter(|reason| !seen.contains(reason)).collect();
    assert!(unseen.is_empty(), "no script covers {unseen:?}");
}

#[test]
fn wrong_output_and_invalid_commands_are_detected() {
    let text = "# Why.\nmember 1 of 1\nshow 1\n----\n1: leader\n";
    assert_ne!(script::run(text).unwrap().text, text);
    assert!(script::run("expire 1 dinner\n----\n").is_err());
}
