//! Loads the seed corpus of a fuzz target, for tests that run it without a fuzzer.

use std::fs;
use std::path::Path;

/// Returns a target's seeds with their names, sorted by name.
///
/// # Panics
/// If the seed directory or a file in it cannot be read.
#[must_use]
pub fn seeds(target: &str) -> Vec<(String, Vec<u8>)> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/seeds").join(target);
    let read = |path: &Path| fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let mut seeds: Vec<(String, Vec<u8>)> = fs::read_dir(&directory)
        .unwrap_or_else(|error| panic!("{}: {error}", directory.display()))
        .filter_map(Result::ok)
        .map(|entry| (entry.file_name().to_string_lossy().into_owned(), read(&entry.path())))
        .collect();
    seeds.sort();
    seeds
}

/// Runs a target on its seeds, and on up to 200 variants of each. `run` returns whether its input was accepted.
///
/// # Panics
/// If all inputs are accepted, or none is: the seeds would then test little.
pub fn replay(target: &str, run: impl Fn(&[u8]) -> bool) {
    let mut results = Vec::new();
    for (_, seed) in seeds(target) {
        results.push(run(&seed));
        for bit in (0..8 * seed.len()).step_by((seed.len() / 25 + 1) | 1) {
            let mut variant = seed.clone();
            variant[bit / 8] ^= 1 << (bit % 8);
            results.push(run(&variant));
        }
    }
    assert!(results.contains(&true) && results.contains(&false), "{target}: every result is {:?}", results.first());
}
