//! Produces a run's debugging output: a shrunk run that violates the same invariant, an HTML report and a history file.

use std::io;
use std::path::{Path, PathBuf};

use crate::check::{Promise, Violation};
use crate::history;
use crate::mutants::Mutant;
use crate::options::Kind;
use crate::overrides::Overrides;
use crate::record::{Lines, Recorder, Trace};
use crate::report::{Source, page};
use crate::run::{Verdict, run_into};
use crate::shrink::{Broken, Shrunk, shrink};
use crate::timeline::Timeline;

/// Output directory for HTML reports.
const PAGES: &str = "target/sim";

/// Everything that identifies a run except its seed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Subject {
    pub kind: Kind,
    /// Reductions applied to the options that the seed generates.
    pub overrides: Overrides,
    /// The injected bug, if any, and its name.
    pub mutant: Option<(Mutant, String)>,
    /// The commit under test.
    pub commit: String,
}

/// The files to write for a run.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Wanted {
    /// Write an HTML report.
    pub report: bool,
    /// Write the history to this directory.
    pub history: Option<PathBuf>,
    /// Write neither file for a run that passes.
    pub only_broken: bool,
}

impl Subject {
    fn mutant(&self) -> Option<Mutant> {
        self.mutant.as_ref().map(|(mutant, _)| *mutant)
    }

    /// The report path for a seed. It includes the kind, because kinds share seeds.
    #[must_use]
    pub fn page(&self, seed: u64) -> PathBuf {
        Path::new(PAGES).join(format!("{}-{seed}.html", self.kind.word()))
    }

    /// Runs a seed and writes the requested files. Returns the verdict and one message per file, with its path.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn play(&self, seed: u64, lines: Lines, wanted: &Wanted) -> io::Result<(Verdict, Vec<String>)> {
        let options = self.overrides.of(self.kind, seed);
        let (film, recorder) = (Timeline::default(), Recorder::default());
        let trace = if wanted.report { Trace::filmed(film.clone()) } else { Trace::new(lines) };
        let verdict = run_into(&options, self.mutant(), &trace, &recorder);
        let mut made = Vec::new();
        let is_kept = !wanted.only_broken || verdict.violation.is_some();
        if wanted.report && is_kept {
            let history = recorder.history();
            let source = Source {
                options: &options,
                overrides: &self.overrides,
                seed,
                mutant: self.mutant.as_ref().map(|(_, name)| name.as_str()),
                commit: &self.commit,
                verdict: &verdict,
                shots: &film.shots(),
                history: &history,
            };
            let path = self.page(seed);
            std::fs::create_dir_all(PAGES).map_err(cannot_write(Path::new(PAGES)))?;
            std::fs::write(&path, page(&source)).map_err(cannot_write(&path))?;
            made.push(format!("diagram of seed {seed}: {}", path.display()));
        }
        if let Some(directory) = wanted.history.as_ref().filter(|_| is_kept) {
            std::fs::create_dir_all(directory).map_err(cannot_write(directory))?;
            let path = directory.join(format!("{}-{seed}.jsonl", self.kind.word()));
            let head = history::Head { subject: self, seed, options: &options };
            history::write(&path, &head, &recorder.history()).map_err(cannot_write(&path))?;
            made.push(format!("history of seed {seed}: {}", path.display()));
        }
        Ok((verdict, made))
    }

    /// The command line that reruns a seed.
    #[must_use]
    pub fn command(&self, seed: u64) -> String {
        let overrides =
            if self.overrides.is_nothing() { String::new() } else { format!(" OVERRIDES={}", self.overrides) };
        let mutant = self.mutant.as_ref().map_or_else(String::new, |(_, name)| format!(" MUTANT={name}"));
        format!("make sim KIND={} SEED={seed} N=1{overrides}{mutant}", self.kind.word())
    }

    /// The command line that reproduces a failure. A determinism violation needs two runs.
    #[must_use]
    pub fn repeat(&self, seed: u64, violation: &Violation) -> String {
        let is_of_two = violation.promise == Promise::Determinism;
        format!("{}{}", self.command(seed), if is_of_two { " TWICE=1" } else { "" })
    }

    /// Shrinks a failure, writes its diagram and returns the lines to print. A run that already has overrides is not
    /// shrunk. The diagram is skipped if a report was already requested.
    ///
    /// # Errors
    /// The report cannot be written.
    pub fn explain(&self, seed: u64, violation: &Violation, made: &Wanted) -> io::Result<Vec<String>> {
        if violation.promise == Promise::Determinism {
            // Each of the two runs may pass on its own, so there is nothing to shrink or draw.
            return Ok(vec![format!("  compare: {} TRACE=1 prints both plays", self.repeat(seed, violation))]);
        }
        if !self.overrides.is_nothing() {
            return if made.report { Ok(Vec::new()) } else { self.draw(seed) };
        }
        let broken = Broken {
            kind: self.kind,
            seed,
            overrides: self.overrides.clone(),
            mutant: self.mutant(),
            violation: violation.clone(),
        };
        let Shrunk { broken, attempts, seconds } = quietly(|| shrink(&broken));
        let smaller = Self { overrides: broken.overrides, ..self.clone() };
        let command = smaller.command(seed);
        let lines = vec![
            format!("SHRUNK seed {seed} in {attempts} runs of {seconds} virtual seconds: {}", broken.violation),
            format!("  repeat: {command}"),
            format!("  diagram: {command} REPORT=1"),
        ];
        // Keep a requested report of the full run: the shrunk run's report would overwrite it.
        let drawn = if made.report { Vec::new() } else { smaller.draw(seed)? };
        Ok(lines.into_iter().chain(drawn).collect())
    }

    /// Reruns a failed seed to write its report.
    fn draw(&self, seed: u64) -> io::Result<Vec<String>> {
        let wanted = Wanted { report: true, only_broken: true, ..Wanted::default() };
        let (verdict, made) = quietly(|| self.play(seed, Lines::Forget, &wanted))?;
        if verdict.violation.is_none() {
            let why = "keeps every promise when it is played again, and is not decided by its seed";
            return Ok(vec![format!("  no diagram: seed {seed} {why}: {} TWICE=1", self.command(seed))]);
        }
        Ok(made.iter().map(|line| format!("  {line}")).collect())
    }
}

/// Adds the path to a write error.
pub(crate) fn cannot_write(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    let path = path.display().to_string();
    move |error| io::Error::new(error.kind(), format!("cannot write {path}: {error}"))
}

/// Runs `work` with panic messages suppressed. A panic is a finding that was already reported once.
fn quietly<T>(work: impl FnOnce() -> T) -> T {
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let done = work();
    std::panic::set_hook(hook);
    done
}
