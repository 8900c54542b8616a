//! Crash tests of the production store and WAL.
//!
//! Every system call that LMDB and the WAL make is recorded. For each prefix of those calls, the tests build disk
//! images as a kill or a power loss would leave them, and open each as a normal startup would.
//!
//! `make crash-images` builds many images per prefix; the regular test run builds a few.
#![allow(clippy::unwrap_used)]
#![cfg(all(target_os = "linux", target_pointer_width = "64"))]

mod disk_model;
mod hooks;
mod log;
mod recorder;
mod store;

use std::path::{Path, PathBuf};

use detcd_io::entropy::Entropy;
use tempfile::TempDir;

use self::disk_model::{CrashKind, DiskModel};
use self::recorder::Call;

/// How many runs to record and how many power losses to simulate per prefix: a small sample, or as set by
/// `CRASH_IMAGES`.
struct Effort {
    runs: u64,
    power_losses: u64,
}

impl Effort {
    fn from_env(runs: u64) -> Self {
        let value = std::env::var("CRASH_IMAGES").ok().and_then(|value| value.parse().ok());
        value.map_or(Self { runs: 1, power_losses: 1 }, |power_losses| Self { runs, power_losses })
    }
}

/// A temporary directory, on tmpfs if available: there are many images, and disk behavior is simulated anyway.
fn new_root() -> TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() { TempDir::new_in(memory) } else { TempDir::new() }.unwrap()
}

/// The result of checking the images of one run.
struct CrashReport {
    images: usize,
    /// For each image that violated an invariant, a description of the image and the violation.
    failures: Vec<String>,
}

/// For each prefix of `calls`, checks one image as left by a kill and `power_losses` images as left by a power loss.
/// The callback receives the image's root and the last acknowledgement number in the prefix.
fn check_images(
    calls: &[Call],
    power_losses: u64,
    entropy: &mut Entropy,
    check: impl FnMut(&Path, Option<usize>) -> Result<(), String>,
) -> CrashReport {
    check_images_from(0, calls, power_losses, entropy, check)
}

/// Like `check_images`, but skips prefixes shorter than `first` calls.
fn check_images_from(
    first: usize,
    calls: &[Call],
    power_losses: u64,
    entropy: &mut Entropy,
    mut check: impl FnMut(&Path, Option<usize>) -> Result<(), String>,
) -> CrashReport {
    let (mut disk, mut acknowledged) = (DiskModel::default(), None);
    let mut report = CrashReport { images: 0, failures: Vec::new() };
    for call_index in 0..=calls.len() {
        // A store or WAL is created only once, in few calls, so sample that phase more heavily.
        let power_losses = if acknowledged.is_none() { power_losses * 12 } else { power_losses };
        let sampled = (0..power_losses)
            .map(|_| CrashKind::POWER_LOSSES[entropy.draw(0, CrashKind::POWER_LOSSES.len() as u64 - 1) as usize]);
        let crashes: Vec<CrashKind> = [CrashKind::Killed].into_iter().chain(sampled).collect();
        for kind in crashes.into_iter().filter(|_| first <= call_index) {
            let root = new_root();
            disk.crash(kind, entropy, root.path());
            report.images += 1;
            if let Err(error) = check(root.path(), acknowledged) {
                let next = calls.get(call_index).map_or_else(String::new, ToString::to_string);
                report
                    .failures
                    .push(format!("{kind:?} after call {call_index} of {}, before {next}: {error}", calls.len()));
            }
        }
        let Some(call) = calls.get(call_index) else { break };
        disk.apply(call);
        if let Call::Acknowledged { number } = call {
            acknowledged = Some(*number);
        }
    }
    report
}

fn ensure(condition: bool, message: impl FnOnce() -> String) -> Result<(), String> {
    if condition { Ok(()) } else { Err(message()) }
}

/// The canonical path of a run's root directory.
fn canonical(root: &TempDir) -> PathBuf {
    root.path().canonicalize().unwrap()
}
