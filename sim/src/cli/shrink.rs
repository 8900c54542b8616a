//! Shrinks a failing run by simplifying its options one at a time, as long as the same invariant is still violated.
//!
//! Shrinking is deterministic: the order of attempts depends only on the options, and so does each run. It is limited
//! by the number of runs and by their total virtual time. Only faults and load are reduced; the oracles are unchanged.

use crate::check::{Invariant, Violation};
use crate::mutants::Mutant;
use crate::record::TraceOutput;
use crate::run::{Verdict, run};
use crate::scenario::options::{Kind, Options};
use crate::scenario::overrides::{Overrides, SWITCHES};

/// Maximum number of runs to try.
pub const ATTEMPTS_MAX: u64 = 250;
/// Maximum total virtual time of all attempts: less than a minute on one core.
pub const SECONDS_MAX: u64 = 3_000;
/// Number of leading characters of a violation's message that must match, for invariants that are too broad on their
/// own.
const MESSAGE_PREFIX_CHARS: usize = 60;

/// A run that violated an invariant.
#[derive(Clone, Debug)]
pub struct FailedRun {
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
pub struct ShrinkResult {
    /// The smallest failing run found.
    pub failed_run: FailedRun,
    /// Number of runs tried.
    pub attempts: u64,
    /// Total virtual time of those runs.
    pub seconds: u64,
}

/// Executes a run with the given options.
pub type Runner<'a> = &'a mut dyn FnMut(&Options) -> Verdict;

/// Searches for a smaller run that violates the same invariant.
#[must_use]
pub fn shrink(failed_run: &FailedRun) -> ShrinkResult {
    shrink_with(failed_run, &mut |options| run(options, failed_run.mutant, TraceOutput::Discard))
}

/// Like `shrink`, with a custom function that executes each run.
#[must_use]
pub fn shrink_with(failed_run: &FailedRun, runner: Runner<'_>) -> ShrinkResult {
    let mut result = ShrinkResult { failed_run: failed_run.clone(), attempts: 0, seconds: 0 };
    loop {
        let mut is_smaller = false;
        for (name, number) in candidates(&result.failed_run) {
            is_smaller |= result.attempt(name, number, runner);
        }
        if !is_smaller || result.is_budget_exhausted() {
            return result;
        }
    }
}

/// The overrides to try, in order. Those that shorten all later attempts come first.
fn candidates(failed_run: &FailedRun) -> Vec<(&'static str, Option<u64>)> {
    let options = failed_run.overrides.options_for(failed_run.kind, failed_run.seed);
    let mut overrides = Vec::new();
    // These invariants are about the responses in the quiet phase, so keep its length and its clients.
    let needs_quiet_phase = matches!(failed_run.violation.invariant, Invariant::Progress | Invariant::Latency);
    if !needs_quiet_phase {
        overrides.push(("calm", Some(2)));
    }
    // Ending the fault phase just after the violation changes nothing before it.
    let until_violation = failed_run.violation.evidence.at.map(|at| ("trouble", Some(at.as_secs() + 1)));
    overrides.extend(until_violation);
    overrides.extend([3, 8, 20].map(|seconds| ("trouble", Some(seconds))));
    overrides.extend(SWITCHES.map(|name| (name, None)));
    if !needs_quiet_phase {
        overrides.extend([("clients", Some(2)), ("clients", Some(options.load.clients.div_ceil(2)))]);
    }
    overrides.extend([("members", Some(3)), ("keys", Some(3)), ("value-bytes", Some(16)), ("rate", Some(50))]);
    overrides.extend([1, 2, 3].map(|fewer| ("trouble", Some(options.fault_seconds.saturating_sub(fewer)))));
    overrides
}

impl ShrinkResult {
    const fn is_budget_exhausted(&self) -> bool {
        ATTEMPTS_MAX <= self.attempts || SECONDS_MAX <= self.seconds
    }

    /// Tries one more override, first with the current seed and then with a different one. Returns whether the
    /// violation still reproduces.
    fn attempt(&mut self, name: &'static str, number: Option<u64>, runner: Runner<'_>) -> bool {
        let before = self.options(&self.failed_run.overrides);
        let overrides = self.failed_run.overrides.with(name, number);
        if !is_reduction(&self.options(&overrides), &before) {
            return false;
        }
        let new_seed = self.failed_run.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(self.attempts) >> 40;
        self.reproduces(overrides.clone(), runner) || self.reproduces(overrides.with("dice", Some(new_seed)), runner)
    }

    fn options(&self, overrides: &Overrides) -> Options {
        overrides.options_for(self.failed_run.kind, self.failed_run.seed)
    }

    fn reproduces(&mut self, overrides: Overrides, runner: Runner<'_>) -> bool {
        if self.is_budget_exhausted() {
            return false;
        }
        let options = self.options(&overrides);
        let verdict = runner(&options);
        self.attempts += 1;
        // A run that panicked reports no duration.
        self.seconds += if verdict.seconds == 0 { options.fault_seconds } else { verdict.seconds };
        let Some(violation) =
            verdict.violation.filter(|violation| is_same_violation(violation, &self.failed_run.violation))
        else {
            return false;
        };
        (self.failed_run.overrides, self.failed_run.violation) = (overrides, violation);
        true
    }
}

/// Whether the options are a real reduction. Some overrides have no effect, or disable what is already off.
fn is_reduction(options: &Options, before: &Options) -> bool {
    let is_longer = options.fault_seconds > before.fault_seconds
        || options.load.clients > before.load.clients
        || options.quiet_seconds > before.quiet_seconds;
    !is_longer && options != before
}

/// Whether two runs violated the same invariant. For broad invariants, the message prefixes must also match, ignoring
/// digits.
fn is_same_violation(violation: &Violation, other: &Violation) -> bool {
    let prefix = |violation: &Violation| {
        let chars = violation.message.chars().filter(|character| !character.is_ascii_digit());
        chars.take(MESSAGE_PREFIX_CHARS).collect::<String>()
    };
    let is_broad = matches!(violation.invariant, Invariant::Assertion | Invariant::Fault | Invariant::Recovery);
    violation.invariant == other.invariant && (!is_broad || prefix(violation) == prefix(other))
}
