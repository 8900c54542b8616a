//! Produces a run's debugging output: a shrunk run that violates the same invariant, an HTML report and a history file.

use std::io;
use std::path::{Path, PathBuf};

use crate::check::{Invariant, Violation};
use crate::cli::shrink::{FailedRun, ShrinkResult, shrink};
use crate::mutants::Mutant;
use crate::record::timeline::Timeline;
use crate::record::{Recorder, Trace, TraceOutput};
use crate::report::run_spec::RunSpec;
use crate::report::{ReportInput, history, page};
use crate::run::{Verdict, run_into};

/// Output directory for HTML reports.
const REPORT_DIR: &str = "target/sim";

/// The files to write for a run.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Artifacts {
    /// Write an HTML report.
    pub report: bool,
    /// Write the history to this directory.
    pub history: Option<PathBuf>,
    /// Write neither file for a run that passes.
    pub only_on_failure: bool,
}

impl RunSpec {
    fn mutant(&self) -> Option<Mutant> {
        self.mutant.as_ref().map(|(mutant, _)| *mutant)
    }

    /// The report path for a seed. It includes the kind, because kinds share seeds.
    #[must_use]
    pub fn report_path(&self, seed: u64) -> PathBuf {
        Path::new(REPORT_DIR).join(format!("{}-{seed}.html", self.kind.name()))
    }

    /// Runs a seed and writes the requested files. Returns the verdict and one message per file, with its path.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn run(&self, seed: u64, lines: TraceOutput, artifacts: &Artifacts) -> io::Result<(Verdict, Vec<String>)> {
        let options = self.overrides.options_for(self.kind, seed);
        let (timeline, recorder) = (Timeline::default(), Recorder::default());
        let trace = if artifacts.report { Trace::with_timeline(timeline.clone()) } else { Trace::new(lines) };
        let verdict = run_into(&options, self.mutant(), &trace, &recorder);
        let mut messages = Vec::new();
        let should_write = !artifacts.only_on_failure || verdict.violation.is_some();
        if artifacts.report && should_write {
            let history = recorder.history();
            let source = ReportInput {
                options: &options,
                overrides: &self.overrides,
                seed,
                mutant: self.mutant.as_ref().map(|(_, name)| name.as_str()),
                commit: &self.commit,
                verdict: &verdict,
                timeline: &timeline.entries(),
                history: &history,
            };
            let path = self.report_path(seed);
            std::fs::create_dir_all(REPORT_DIR).map_err(cannot_write(Path::new(REPORT_DIR)))?;
            std::fs::write(&path, page(&source)).map_err(cannot_write(&path))?;
            messages.push(format!("diagram of seed {seed}: {}", path.display()));
        }
        if let Some(directory) = artifacts.history.as_ref().filter(|_| should_write) {
            std::fs::create_dir_all(directory).map_err(cannot_write(directory))?;
            let path = directory.join(format!("{}-{seed}.jsonl", self.kind.name()));
            let header = history::Header { run_spec: self, seed, options: &options };
            history::write(&path, &header, &recorder.history()).map_err(cannot_write(&path))?;
            messages.push(format!("history of seed {seed}: {}", path.display()));
        }
        Ok((verdict, messages))
    }

    /// The command line that reruns a seed.
    #[must_use]
    pub fn command(&self, seed: u64) -> String {
        let overrides =
            if self.overrides.is_empty() { String::new() } else { format!(" OVERRIDES={}", self.overrides) };
        let mutant = self.mutant.as_ref().map_or_else(String::new, |(_, name)| format!(" MUTANT={name}"));
        format!("make sim KIND={} SEED={seed} N=1{overrides}{mutant}", self.kind.name())
    }

    /// The command line that reproduces a failure. A determinism violation needs two runs.
    #[must_use]
    pub fn repro_command(&self, seed: u64, violation: &Violation) -> String {
        let needs_two_runs = violation.invariant == Invariant::Determinism;
        format!("{}{}", self.command(seed), if needs_two_runs { " TWICE=1" } else { "" })
    }

    /// Shrinks a failure, writes its diagram and returns the lines to print. A run that already has overrides is not
    /// shrunk. The diagram is skipped if a report was already requested.
    ///
    /// # Errors
    /// The report cannot be written.
    pub fn explain(&self, seed: u64, violation: &Violation, artifacts: &Artifacts) -> io::Result<Vec<String>> {
        if violation.invariant == Invariant::Determinism {
            // Each of the two runs may pass on its own, so there is nothing to shrink or draw.
            return Ok(vec![format!("  compare: {} TRACE=1 prints both traces", self.repro_command(seed, violation))]);
        }
        if !self.overrides.is_empty() {
            return if artifacts.report { Ok(Vec::new()) } else { self.write_diagram(seed) };
        }
        let original = FailedRun {
            kind: self.kind,
            seed,
            overrides: self.overrides.clone(),
            mutant: self.mutant(),
            violation: violation.clone(),
        };
        let ShrinkResult { failed_run, attempts, seconds } = with_panics_silenced(|| shrink(&original));
        let shrunk_spec = Self { overrides: failed_run.overrides, ..self.clone() };
        let command = shrunk_spec.command(seed);
        let lines = vec![
            format!("SHRUNK seed {seed} in {attempts} runs of {seconds} virtual seconds: {}", failed_run.violation),
            format!("  repeat: {command}"),
            format!("  diagram: {command} REPORT=1"),
        ];
        // Keep a requested report of the full run: the shrunk run's report would overwrite it.
        let diagram_lines = if artifacts.report { Vec::new() } else { shrunk_spec.write_diagram(seed)? };
        Ok(lines.into_iter().chain(diagram_lines).collect())
    }

    /// Reruns a failed seed to write its report.
    fn write_diagram(&self, seed: u64) -> io::Result<Vec<String>> {
        let artifacts = Artifacts { report: true, only_on_failure: true, ..Artifacts::default() };
        let (verdict, messages) = with_panics_silenced(|| self.run(seed, TraceOutput::Discard, &artifacts))?;
        if verdict.violation.is_none() {
            let reason = "passes when rerun, so the run is not deterministic";
            return Ok(vec![format!("  no diagram: seed {seed} {reason}: {} TWICE=1", self.command(seed))]);
        }
        Ok(messages.iter().map(|line| format!("  {line}")).collect())
    }
}

/// Adds the path to a write error.
pub(crate) fn cannot_write(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    let path = path.display().to_string();
    move |error| io::Error::new(error.kind(), format!("cannot write {path}: {error}"))
}

/// Runs `work` with panic messages suppressed. A panic is a finding that was already reported once.
fn with_panics_silenced<T>(work: impl FnOnce() -> T) -> T {
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let result = work();
    std::panic::set_hook(hook);
    result
}
