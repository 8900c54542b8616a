//! Runs the `snapshot` fuzz target on etcd's stores as a leader sends them: intact, truncated, corrupted, and with a
//! failing disk.

use std::fs;
use std::path::{Path, PathBuf};

use detcd_io::peer::snapshot_fuzz::{Outcome, body, receive, receive_rows, rows_of};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// Fuzzer input: the options byte, followed by the request body for the named store.
fn input(options: u8, name: &str) -> Vec<u8> {
    input_from_path(options, &format!("tests/golden/etcd/{name}/member/snap/db"))
}

fn input_from_path(options: u8, database: &str) -> Vec<u8> {
    [&[options][..], &body(&fs::read(root().join(database)).unwrap())].concat()
}

/// Like `input`, but with the store encoded as a row stream.
fn rows_input(options: u8, name: &str) -> Vec<u8> {
    let database = fs::read(root().join(format!("tests/golden/etcd/{name}/member/snap/db"))).unwrap();
    [&[options][..], &rows_of(&database)].concat()
}

/// Covers the intact input and each injected fault, with small and large chunks.
#[test]
fn etcd_snapshot_is_staged_unless_a_fault_is_injected() {
    for name in ["young", "restored", "version-3.6", "unfinished-compaction", "learner"] {
        for step in [0, 63] {
            let outcome_with = |fault: u8| receive(&input(fault + step * 4, name));
            assert!(matches!(outcome_with(0), Outcome::Staged { rows } if rows > 3), "{name}: {:?}", outcome_with(0));
            assert!(
                matches!(receive_rows(&rows_input(step * 4, name)), Outcome::Staged { rows } if rows > 3),
                "{name}"
            );
            for fault in 1..4 {
                assert!(matches!(outcome_with(fault), Outcome::Failed(_)), "{name}: {:?}", outcome_with(fault));
                assert!(matches!(receive_rows(&rows_input(fault + step * 4, name)), Outcome::Failed(_)), "{name}");
            }
        }
    }
}

#[test]
fn corrupt_snapshot_is_rejected_without_leftovers() {
    let intact = input(0, "young");
    let mut outcomes = Vec::new();
    for offset in (1..intact.len()).step_by(97) {
        let mut truncated = intact.clone();
        truncated.truncate(offset);
        outcomes.push(receive(&truncated));
        let mut changed = intact.clone();
        changed[offset] ^= 0x41;
        outcomes.push(receive(&changed));
    }
    assert!(outcomes.iter().any(|outcome| matches!(outcome, Outcome::HeaderRejected(_))));
    assert!(outcomes.iter().filter(|outcome| matches!(outcome, Outcome::Failed(_))).count() > 50);
}

#[test]
fn mutated_rows_with_valid_checksums_uphold_invariants() {
    let intact = rows_input(0, "young");
    let changed = (1..intact.len()).step_by(3).map(|offset| {
        let mut changed = intact.clone();
        changed[offset] ^= 0x41;
        receive_rows(&changed)
    });
    assert!(changed.filter(|outcome| matches!(outcome, Outcome::Failed(_))).count() > 50);
}

#[test]
fn snapshot_seeds_uphold_invariants() {
    let directory = root().join("fuzz/seeds/snapshot");
    if std::env::var("WRITE_SEEDS").is_ok() {
        fs::create_dir_all(&directory).unwrap();
        for name in ["young", "learner"] {
            fs::write(directory.join(name), input(0, name)).unwrap();
        }
        fs::write(directory.join("rows"), rows_input(0, "young")).unwrap();
        fs::write(directory.join("levels"), input_from_path(0, "fuzz/seeds/bbolt/small-pages")).unwrap();
        fs::write(directory.join("cut"), &input(1, "young")[..300]).unwrap();
    }
    let mut staged = 0;
    for entry in fs::read_dir(directory).unwrap() {
        let input = fs::read(entry.unwrap().path()).unwrap();
        let outcomes = [receive(&input), receive_rows(&input)];
        staged += outcomes.iter().filter(|outcome| matches!(outcome, Outcome::Staged { .. })).count();
    }
    assert!(staged >= 3);
}
