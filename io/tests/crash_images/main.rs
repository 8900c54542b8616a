//! Crash tests of the production store and WAL.
//!
//! Every system call that LMDB and the WAL make is recorded. For each prefix of those calls, the tests build disk
//! images as a kill or a power loss would leave them, and open each as a normal startup would.
//!
//! `make crash-images` builds many images per prefix; the regular test run builds a few.
#![allow(clippy::unwrap_used)]
#![cfg(all(target_os = "linux", target_pointer_width = "64"))]

mod hooks;
mod log;
mod platters;
mod recorder;
mod store;

use std::path::{Path, PathBuf};

use detcd_io::entropy::Entropy;
use tempfile::TempDir;

use self::platters::{Fate, Platters};
use self::recorder::Call;

/// How many runs to record and how many power losses to simulate per prefix: a small sample, or as set by
/// `CRASH_IMAGES`.
struct Effort {
    lives: u64,
    cuts: u64,
}

impl Effort {
    fn asked(lives: u64) -> Self {
        let asked = std::env::var("CRASH_IMAGES").ok().and_then(|asked| asked.parse().ok());
        asked.map_or(Self { lives: 1, cuts: 1 }, |cuts| Self { lives, cuts })
    }
}

/// A temporary directory, on tmpfs if available: there are many images, and disk behavior is simulated anyway.
fn new_root() -> TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() { TempDir::new_in(memory) } else { TempDir::new() }.unwrap()
}

/// The result of checking the images of one run.
struct Judged {
    images: usize,
    /// For each image that violated an invariant, a description of the image and the violation.
    broken: Vec<String>,
}

/// For each prefix of `calls`, checks one image as left by a kill and `power_losses` images as left by a power loss.
/// The callback receives the image's root and the last acknowledgement number in the prefix.
fn judge(
    (calls, cuts): (&[Call], u64),
    entropy: &mut Entropy,
    judge: impl FnMut(&Path, Option<usize>) -> Result<(), String>,
) -> Judged {
    judge_from(0, (calls, cuts), entropy, judge)
}

/// Like `check_images`, but skips prefixes shorter than `first` calls.
fn judge_from(
    first: usize,
    (calls, cuts): (&[Call], u64),
    entropy: &mut Entropy,
    mut judge: impl FnMut(&Path, Option<usize>) -> Result<(), String>,
) -> Judged {
    let (mut platters, mut acknowledged) = (Platters::default(), None);
    let mut judged = Judged { images: 0, broken: Vec::new() };
    for place in 0..=calls.len() {
        // A store or WAL is created only once, in few calls, so sample that phase more heavily.
        let cuts = if acknowledged.is_none() { cuts * 12 } else { cuts };
        let drawn = (0..cuts).map(|_| Fate::POWER_CUTS[entropy.draw(0, Fate::POWER_CUTS.len() as u64 - 1) as usize]);
        let fates: Vec<Fate> = [Fate::Killed].into_iter().chain(drawn).collect();
        for fate in fates.into_iter().filter(|_| first <= place) {
            let root = new_root();
            platters.crash(fate, entropy, root.path());
            judged.images += 1;
            if let Err(why) = judge(root.path(), acknowledged) {
                let next = calls.get(place).map_or_else(String::new, ToString::to_string);
                judged.broken.push(format!("{fate:?} after call {place} of {}, before {next}: {why}", calls.len()));
            }
        }
        let Some(call) = calls.get(place) else { break };
        platters.take(call);
        if let Call::Acknowledged { number } = call {
            acknowledged = Some(*number);
        }
    }
    judged
}

fn ensure(holds: bool, why: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(why()) }
}

/// The canonical path of a run's root directory.
fn real(root: &TempDir) -> PathBuf {
    root.path().canonicalize().unwrap()
}
