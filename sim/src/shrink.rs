//! Shrinks a failing run by simplifying its options one at a time, as long as the same invariant is still violated.
//!
//! Shrinking is deterministic: the order of attempts depends only on the options, and so does each run. It is limited
//! by the number of runs and by their total virtual time. Only faults and load are reduced; the oracles are unchanged.

use crate::check::{Promise, Violation};
use crate::mutants::Mutant;
use crate::options::{Kind, Options};
use crate::overrides::{Overrides, WORDS};
use crate::record::Lines;
use crate::run::{Verdict, run};

/// Maximum number of runs to try.
pub const ATTEMPTS_MAX: u64 = 250;
/// Maximum total virtual time of all attempts: less than a minute on one core.
pub const SECONDS_MAX: u64 = 3_000;
/// Number of leading characters of a violation's message that must match, for invariants that are too broad on their
/// own.
const TEXT_MAX: usize = 60;

/// A run that violated an invariant.
#[derive(Clone, Debug)]
pub struct Broken {
    pub kind: Kind,
    pub seed: u64,
    /// The overrides already applied.
    pub overrides: Overrides,
    /// The injected mutant, if any.
    pub mutant: Option<Mutant>,
    pub violation: Violation,
}

/// The result of shrinking.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The smallest failing run found.
    pub broken: Broken,
    /// Number of runs tried.
    pub attempts: u64,
    /// Total virtual time of those runs.
    pub seconds: u64,
}

/// Executes a run with the given options.
pub type Play<'a> = &'a mut dyn FnMut(&Options) -> Verdict;

/// Searches for a smaller run that violates the same invariant.
#[must_use]
pub fn shrink(broken: &Broken) -> Shrunk {
    shrink_by(broken, &mut |options| run(options, broken.mutant, Lines::Forget))
}

/// Like `shrink`, with a custom function that executes each run.
#[must_use]
pub fn shrink_by(broken: &Broken, play: Play<'_>) -> Shrunk {
    let mut shrunk = Shrunk { broken: broken.clone(), attempts: 0, seconds: 0 };
    loop {
        let mut is_smaller = false;
        for (name, number) in steps(&shrunk.broken) {
            is_smaller |= shrunk.attempt(name, number, play);
        }
        if !is_smaller || shrunk.is_spent() {
            return shrunk;
        }
    }
}

/// The overrides to try, in order. Those that shorten all later attempts come first.
fn steps(broken: &Broken) -> Vec<(&'static str, Option<u64>)> {
    let options = broken.overrides.of(broken.kind, broken.seed);
    let mut steps = Vec::new();
    // These invariants are about the responses in the quiet phase, so keep its length and its clients.
    let is_about_the_end = matches!(broken.violation.promise, Promise::Progress | Promise::Latency);
    if !is_about_the_end {
        steps.push(("calm", Some(2)));
    }
    // Ending the fault phase just after the violation changes nothing before it.
    let seen = broken.violation.evidence.at.map(|at| ("trouble", Some(at.as_secs() + 1)));
    steps.extend(seen);
    steps.extend([3, 8, 20].map(|seconds| ("trouble", Some(seconds))));
    steps.extend(WORDS.map(|word| (word, None)));
    if !is_about_the_end {
        steps.extend([("clients", Some(2)), ("clients", Some(options.load.clients.div_ceil(2)))]);
    }
    steps.extend([("members", Some(3)), ("keys", Some(3)), ("value-bytes", Some(16)), ("rate", Some(50))]);
    steps.extend([1, 2, 3].map(|fewer| ("trouble", Some(options.trouble_seconds.saturating_sub(fewer)))));
    steps
}

impl Shrunk {
    const fn is_spent(&self) -> bool {
        ATTEMPTS_MAX <= self.attempts || SECONDS_MAX <= self.seconds
    }

    /// Tries one more override, first with the current seed and then with a different one. Returns whether the
    /// violation still reproduces.
    fn attempt(&mut self, name: &'static str, number: Option<u64>, play: Play<'_>) -> bool {
        let before = self.options(&self.broken.overrides);
        let overrides = self.broken.overrides.and(name, number);
        if !is_less(&self.options(&overrides), &before) {
            return false;
        }
        let other = self.broken.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(self.attempts) >> 40;
        self.still_breaks(overrides.clone(), play) || self.still_breaks(overrides.and("dice", Some(other)), play)
    }

    fn options(&self, overrides: &Overrides) -> Options {
        overrides.of(self.broken.kind, self.broken.seed)
    }

    fn still_breaks(&mut self, overrides: Overrides, play: Play<'_>) -> bool {
        if self.is_spent() {
            return false;
        }
        let options = self.options(&overrides);
        let verdict = play(&options);
        self.attempts += 1;
        // A run that panicked reports no duration.
        self.seconds += if verdict.seconds == 0 { options.trouble_seconds } else { verdict.seconds };
        let Some(violation) = verdict.violation.filter(|violation| is_same(violation, &self.broken.violation)) else {
            return false;
        };
        (self.broken.overrides, self.broken.violation) = (overrides, violation);
        true
    }
}

/// Whether the options are a real reduction. Some overrides have no effect, or disable what is already off.
fn is_less(options: &Options, before: &Options) -> bool {
    let is_longer = options.trouble_seconds > before.trouble_seconds
        || options.load.clients > before.load.clients
        || options.calm_seconds > before.calm_seconds;
    !is_longer && options != before
}

/// Whether two runs violated the same invariant. For broad invariants, the message prefixes must also match, ignoring
/// digits.
fn is_same(violation: &Violation, other: &Violation) -> bool {
    let words = |violation: &Violation| {
        let letters = violation.what.chars().filter(|letter| !letter.is_ascii_digit());
        letters.take(TEXT_MAX).collect::<String>()
    };
    let is_vague = matches!(violation.promise, Promise::Assertion | Promise::Fault | Promise::Recovery);
    violation.promise == other.promise && (!is_vague || words(violation) == words(other))
}
