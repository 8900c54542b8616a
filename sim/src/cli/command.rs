//! The simulator's command: runs a campaign of seeds in parallel and prints the results.
//!
//! Each failure prints the command line that reproduces it. The last line is the pass/fail count, which also goes to
//! the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use detcd_io::marks::Mark;

use crate::check::{Invariant, Violation};
use crate::cli::args::{Arguments, help, is_help_requested, parse};
use crate::cli::failures::{Artifacts, cannot_write};
use crate::cli::ledger::{self, Entry};
use crate::run::Verdict;

/// The determinism check reruns one seed in this many and compares the traces.
const DETERMINISM_CHECK_INTERVAL: u64 = 20;
/// Maximum number of failures per campaign that are shrunk and get a diagram.
const EXPLAINED_FAILURES_MAX: usize = 2;

/// Runs the command.
pub fn main() -> ExitCode {
    let raw_args: Vec<String> = std::env::args().skip(1).collect();
    if is_help_requested(&raw_args) {
        print_line(&help());
        return ExitCode::SUCCESS;
    }
    match parse(&raw_args) {
        Err(message) => {
            print_line(&format!("{message}\nrun with --help for usage"));
            ExitCode::from(2)
        }
        Ok(args) => match dispatch(&args) {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(error) => {
                print_line(&error.to_string());
                ExitCode::from(2)
            }
        },
    }
}

/// Runs the scoreboard or a campaign. Returns whether it passed.
fn dispatch(args: &Arguments) -> io::Result<bool> {
    if args.lists_mutants {
        crate::mutants::names(Some(args.spec.kind)).iter().for_each(|name| print_line(name));
        return Ok(true);
    }
    match &args.scoreboard {
        #[cfg(mutants)]
        Some(path) => crate::cli::scoreboard::score(args, path),
        #[cfg(not(mutants))]
        Some(_) => unreachable!("--scoreboard is rejected in a build without mutants"),
        None => run_campaign(args),
    }
}

/// Calls `work` for `count` seeds starting at `first`, on `jobs` threads and in no particular order. Stops early once a
/// call returns `false`.
pub(crate) fn for_each_seed_in_parallel(jobs: u64, first: u64, count: u64, work: &(dyn Fn(u64) -> bool + Sync)) {
    let next = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let offset = next.fetch_add(1, Ordering::Relaxed);
                    if count <= offset || !work(first.wrapping_add(offset)) {
                        next.fetch_max(count, Ordering::Relaxed);
                        return;
                    }
                }
            });
        }
    });
}

/// Accumulated results of a campaign.
#[derive(Default)]
struct Tally {
    seconds: u64,
    operations: usize,
    marks: BTreeSet<Mark>,
    failed: BTreeMap<u64, Violation>,
    /// A failure to write a requested file. It is not attributed to a seed, and no further seed is started.
    error: Option<io::Error>,
}

fn run_campaign(args: &Arguments) -> io::Result<bool> {
    let ledger = args.ledger.as_deref();
    let mut ledger = ledger.map(|path| ledger::open(path).map_err(cannot_write(path))).transpose()?;
    let started = Instant::now();
    let tally: Mutex<Tally> = Mutex::default();
    for_each_seed_in_parallel(args.jobs, args.seed, args.count, &|seed| {
        let result = run_seed(args, seed);
        let mut tally = tally.lock().expect("runs catch panics, so the lock is not poisoned");
        match result {
            Ok(verdict) => tally.add(args, seed, verdict),
            Err(error) => tally.error = Some(error),
        }
        tally.error.is_none()
    });
    let Tally { seconds, operations, marks, failed, error } =
        tally.into_inner().expect("runs catch panics, so the lock is not poisoned");
    error.map_or(Ok(()), Err)?;
    // Measured before shrinking, so that its extra runs count toward neither total.
    let wall_seconds = started.elapsed().as_secs_f64();
    let cpu_time = cpu_seconds();
    for (seed, violation) in failed.iter().take(EXPLAINED_FAILURES_MAX) {
        match args.spec.explain(*seed, violation, &args.artifacts) {
            Ok(lines) => lines.iter().for_each(|line| print_line(line)),
            Err(error) => print_line(&format!("no diagram of seed {seed}: {error}")),
        }
    }
    print_line(&format!("{seconds} virtual seconds and {operations} operations in {wall_seconds:.1} s"));
    if let Some(cpu_time) = cpu_time.filter(|cpu_time| *cpu_time > 0.0) {
        print_line(&format!("{:.0} virtual seconds per second of one core", seconds as f64 / cpu_time));
    }
    let unreached: Vec<_> = Mark::ALL.iter().filter(|mark| !marks.contains(mark)).collect();
    print_line(&format!("{} of {} marks reached; not reached: {unreached:?}", marks.len(), Mark::ALL.len()));
    print_line(&format!("{} passed, {} failed", args.count - failed.len() as u64, failed.len()));
    if let (Some(file), Some(path)) = (&mut ledger, &args.ledger) {
        let failed: Vec<u64> = failed.keys().copied().collect();
        let (commit, kind) = (args.spec.commit.as_str(), args.spec.kind.name());
        let entry = Entry { commit, kind, first_seed: args.seed, count: args.count, failed: &failed };
        entry.write(file).map_err(cannot_write(path))?;
    }
    Ok(failed.is_empty())
}

impl Tally {
    fn add(&mut self, args: &Arguments, seed: u64, verdict: Verdict) {
        self.seconds += verdict.seconds;
        self.operations += verdict.operations;
        self.marks.extend(verdict.marks);
        if let Some(violation) = verdict.violation {
            print_line(&format!(
                "FAILED seed {seed}: {violation}\n  repeat: {}",
                args.spec.repro_command(seed, &violation)
            ));
            self.failed.insert(seed, violation);
        }
    }
}

fn run_seed(args: &Arguments, seed: u64) -> io::Result<Verdict> {
    let Arguments { spec, lines, artifacts, .. } = args;
    let (mut verdict, messages) = spec.run(seed, *lines, artifacts)?;
    messages.iter().for_each(|line| print_line(line));
    if args.check_determinism && (seed.wrapping_sub(args.seed)).is_multiple_of(DETERMINISM_CHECK_INTERVAL) {
        let (rerun, _) = spec.run(seed, *lines, &Artifacts::default())?;
        verdict.seconds += rerun.seconds;
        if rerun.hash != verdict.hash {
            let detail = format!("trace {:016x}, then {:016x}", verdict.hash, rerun.hash);
            verdict.violation = verdict.violation.or_else(|| Some(Violation::new(Invariant::Determinism, detail)));
        }
    }
    Ok(verdict)
}

/// CPU time used by this process, in seconds, if available. Linux reports it in ticks of 1/100 s.
fn cpu_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The parenthesized process name may contain anything. User and system time are the 12th and 13th fields after it.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<f64>().ok();
    Some((ticks()? + ticks()?) / 100.0)
}

#[expect(clippy::print_stdout, reason = "this is the command's output")]
pub(crate) fn print_line(text: &str) {
    println!("{text}");
}
