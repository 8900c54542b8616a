//! Parses and validates the simulator's command line.
//!
//! No flag is silently ignored: one that would have no effect in combination with another is rejected.

use std::path::PathBuf;

use crate::cli::failures::Artifacts;
use crate::mutants::{self, Mutant};
use crate::record::TraceOutput;
use crate::report::run_spec::RunSpec;
use crate::scenario::options::Kind;
use crate::scenario::overrides::Overrides;

/// The parsed command line.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Arguments {
    pub(crate) seed: u64,
    pub(crate) count: u64,
    pub(crate) jobs: u64,
    pub(crate) lines: TraceOutput,
    pub(crate) check_determinism: bool,
    pub(crate) scoreboard: Option<PathBuf>,
    pub(crate) searches: Option<u64>,
    pub(crate) lists_mutants: bool,
    pub(crate) ledger: Option<PathBuf>,
    pub(crate) spec: RunSpec,
    pub(crate) artifacts: Artifacts,
}

/// Each flag's name, value placeholder and help text.
const FLAGS: [(&str, &str, &str); 21] = [
    ("--kind", "KIND", "engine: one member without gRPC (fastest); server: one full server (default);"),
    ("", "", "cluster: several members; services: several full servers; users: with authentication"),
    ("", "", "auto: automatic membership; swarm: all features and faults, drawn independently"),
    ("--engine", "", "same as --kind engine"),
    ("--seed", "S", "first seed (default: 1)"),
    ("--count", "N", "number of seeds (default: 1); with --scoreboard, the limit per search (default: 2000)"),
    ("--jobs", "J", "number of parallel runs (default: 1)"),
    ("--check-determinism", "", "repeat the first run and one in twenty after it; the traces must match"),
    ("--overrides", "LIST", "disable or limit what the seeds generate: crashes,clients=2,trouble=12"),
    ("--trace", "", "print the full trace"),
    ("--report", "", "write an HTML report of every run to target/sim/<kind>-<seed>.html"),
    ("--history", "DIRECTORY", "write the client history as JSON lines (sim/history-format.md)"),
    ("--only-broken", "", "write histories and reports only for runs that violate an invariant"),
    ("--mutant", "NAME", "inject this bug into the runs (needs a build with --cfg mutants)"),
    ("--scoreboard", "FILE", "search for every mutant, or --mutant, and write the table (needs --cfg mutants)"),
    ("--searches", "N", "with --scoreboard, the number of searches per mutant (default: 5)"),
    ("--list-mutants", "", "print the mutants that this kind of run must detect, and exit"),
    ("--ledger", "FILE", "append the campaign to this file: commit, kind, seeds, verdict"),
    ("--commit", "HASH", "commit to record in reports, histories, the scoreboard and the ledger"),
    ("--help", "", "print this help"),
    ("-h", "", "print this help"),
];

/// The `--help` text.
pub(crate) fn help() -> String {
    let line =
        |(flag, value, description): &(&str, &str, &str)| format!("  {:<24}{description}\n", format!("{flag} {value}"));
    format!(
        "detcd-sim runs detcd with simulated time and faults, one run per seed, and reports invariant violations.

{}
The first two failures are automatically shrunk and rendered as HTML reports (docs/internals/simulation.md).
Exit status: 0 if all invariants held or all mutants were found, 1 if not, 2 on a usage or file write error.",
        FLAGS.iter().map(line).collect::<String>()
    )
}

pub(crate) fn is_help_requested(args: &[String]) -> bool {
    args.iter().any(|flag| flag == "--help" || flag == "-h")
}

/// Parses the command line.
///
/// # Errors
/// A message that describes the invalid argument.
pub(crate) fn parse(args: &[String]) -> Result<Arguments, String> {
    let mut arguments = Arguments {
        seed: 1,
        count: 1,
        jobs: 1,
        lines: TraceOutput::Discard,
        check_determinism: false,
        scoreboard: None,
        searches: None,
        lists_mutants: false,
        ledger: None,
        spec: RunSpec { kind: Kind::Server, overrides: Overrides::none(), mutant: None, commit: String::new() },
        artifacts: Artifacts::default(),
    };
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or_else(|| format!("{arg} needs a value"));
        let number = |text: &str| text.parse().map_err(|_| format!("{arg}: {text:?} is not a number"));
        match arg.as_str() {
            "--seed" => arguments.seed = number(value()?)?,
            "--count" => arguments.count = number(value()?)?,
            "--jobs" => arguments.jobs = number(value()?)?.max(1),
            "--trace" => arguments.lines = TraceOutput::Print,
            "--check-determinism" => arguments.check_determinism = true,
            "--mutant" => arguments.spec.mutant = Some(parse_mutant(value()?)?),
            "--scoreboard" => arguments.scoreboard = Some(PathBuf::from(value()?)),
            "--searches" => arguments.searches = Some(number(value()?)?.max(1)),
            "--list-mutants" => arguments.lists_mutants = true,
            "--ledger" => arguments.ledger = Some(PathBuf::from(value()?)),
            "--commit" => value()?.clone_into(&mut arguments.spec.commit),
            // `--less` is the flag's name in earlier releases.
            "--overrides" | "--less" => arguments.spec.overrides = Overrides::parse(value()?)?,
            "--report" => arguments.artifacts.report = true,
            "--history" => arguments.artifacts.history = Some(PathBuf::from(value()?)),
            "--only-broken" => arguments.artifacts.only_on_failure = true,
            "--engine" => arguments.spec.kind = Kind::Engine,
            "--kind" => {
                let arg = value()?;
                arguments.spec.kind = Kind::parse(arg).ok_or_else(|| {
                    format!("unknown kind {arg:?}: use engine, server, cluster, services, users, auto or swarm")
                })?;
            }
            _ => return Err(format!("unknown flag {arg:?}")),
        }
    }
    arguments.validate()?;
    Ok(arguments)
}

fn parse_mutant(name: &str) -> Result<(Mutant, String), String> {
    let mutant = Mutant::parse(name).ok_or_else(|| unknown_mutant_error(name, &mutants::names(None)))?;
    Ok((mutant, name.to_owned()))
}

fn unknown_mutant_error(name: &str, known: &[String]) -> String {
    if known.is_empty() { NO_MUTANTS.to_owned() } else { format!("unknown mutant {name:?}: {}", known.join(" ")) }
}

/// Rejects a search for a mutant that this kind of run cannot trigger, because its result would be meaningless.
fn check_mutant_applies(name: Option<&str>, kind: Kind, applicable: &[String]) -> Result<(), String> {
    match name {
        _ if applicable.is_empty() => Err(NO_MUTANTS.to_owned()),
        Some(name) if applicable.iter().all(|candidate| candidate != name) => {
            Err(format!("--scoreboard: {} runs do not cover {name}. They cover {}", kind.name(), applicable.join(" ")))
        }
        _ => Ok(()),
    }
}

const NO_MUTANTS: &str = "this build has no mutants: --mutant and --scoreboard need a build with --cfg mutants";

impl Arguments {
    /// Rejects invalid flag combinations.
    fn validate(&self) -> Result<(), String> {
        let Self { count, lines, artifacts, scoreboard, ledger, .. } = self;
        let reject_if = |condition: bool, reason: &str| if condition { Err(reason.to_owned()) } else { Ok(()) };
        reject_if(*count == 0, "--count: must be at least 1")?;
        let is_traced = *lines == TraceOutput::Print;
        reject_if(is_traced && artifacts.report, "--trace and --report are mutually exclusive")?;
        let has_output = artifacts.report || artifacts.history.is_some();
        reject_if(artifacts.only_on_failure && !has_output, "--only-broken needs --history or --report")?;
        reject_if(self.searches.is_some() && scoreboard.is_none(), "--searches needs --scoreboard")?;
        if ledger.is_some() {
            self.validate_ledger()?;
        }
        if scoreboard.is_some() {
            self.validate_scoreboard()?;
        }
        Ok(())
    }

    /// A ledger entry records only the commit and the seeds, so nothing else may affect the runs.
    fn validate_ledger(&self) -> Result<(), String> {
        let RunSpec { overrides, mutant, commit, .. } = &self.spec;
        let reason = if self.scoreboard.is_some() {
            "--scoreboard: a mutant search is not a campaign"
        } else if mutant.is_some() {
            "--mutant: runs with an injected bug do not test the real code"
        } else if !overrides.is_empty() {
            "--overrides: the runs could not be reproduced from their seeds alone"
        } else if commit.is_empty() {
            "--commit is required to identify the code that ran"
        } else {
            return Ok(());
        };
        Err(format!("cannot use --ledger: {reason}"))
    }

    /// A mutant search needs a kind that has a scoreboard, a mutant that the kind covers, and runs without overrides.
    fn validate_scoreboard(&self) -> Result<(), String> {
        let RunSpec { kind, overrides, mutant, .. } = &self.spec;
        if !matches!(kind, Kind::Engine | Kind::Cluster | Kind::Users | Kind::Services | Kind::Auto) {
            return Err(format!(
                "--scoreboard: there is no scoreboard for {} runs, only for engine, cluster, users, services and auto",
                kind.name()
            ));
        }
        let is_plain =
            overrides.is_empty() && self.artifacts == Artifacts::default() && self.lines == TraceOutput::Discard;
        if !is_plain || self.check_determinism {
            return Err("--scoreboard allows only --kind, --seed, --count, --jobs, --mutant and --commit".to_owned());
        }
        check_mutant_applies(mutant.as_ref().map(|(_, name)| name.as_str()), *kind, &mutants::names(Some(*kind)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> Result<Arguments, String> {
        parse(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    fn parse_error(line: &str) -> String {
        parse_line(line).expect_err(line)
    }

    #[test]
    fn every_flag_is_documented_and_parsed() {
        for (flag, value, description) in FLAGS.iter().filter(|(flag, ..)| !flag.is_empty()) {
            assert!(!description.is_empty() && help().contains(&format!("  {flag} ")), "{flag}");
            let line = format!("{flag} {}", if value.is_empty() { "" } else { "1" });
            let is_help = is_help_requested(&[(*flag).to_owned()]);
            assert!(is_help || !parse_line(&line).is_err_and(|error| error.starts_with("unknown flag")), "{line}");
            // A flag takes a value exactly when the help shows one.
            assert_eq!(
                !value.is_empty(),
                parse_line(flag).is_err_and(|error| error.ends_with("needs a value")),
                "{flag}"
            );
        }
        assert!(parse_error("--sed 1").starts_with("unknown flag"));
    }

    #[test]
    fn ledger_requires_commit_and_unmodified_runs() {
        assert!(parse_line("--kind engine --count 9 --ledger f --commit abc --check-determinism").is_ok());
        assert!(parse_error("--ledger f --commit abc --less trouble=2").contains("--overrides"));
        assert!(parse_error("--ledger f").contains("--commit"));
        assert!(parse_error("--ledger f --commit abc --kind engine --scoreboard g").contains("--scoreboard"));
        if let Some(name) = mutants::names(None).first() {
            assert!(parse_error(&format!("--ledger f --commit abc --mutant {name}")).contains("--mutant"));
        }
    }

    #[test]
    fn zero_count_is_rejected() {
        assert!(parse_error("--count 0").starts_with("--count"));
        assert!(parse_error("--count 0 --ledger f --commit abc").starts_with("--count"));
    }

    #[test]
    fn flag_without_effect_is_rejected() {
        assert!(parse_error("--trace --report").contains("--trace and --report"));
        assert!(parse_error("--only-broken").contains("--history"));
        assert!(parse_line("--only-broken --report").is_ok());
        for flag in ["--less crashes", "--trace", "--report", "--history d", "--check-determinism"] {
            assert!(parse_error(&format!("--kind engine --scoreboard f {flag}")).contains("only"), "{flag}");
        }
    }

    #[test]
    fn scoreboard_is_rejected_for_server_kind() {
        let error = parse_error("--kind server --scoreboard f");
        assert!(error.contains("engine, cluster, users, services and auto"), "{error}");
    }

    #[cfg(not(mutants))]
    #[test]
    fn mutant_flags_are_rejected_in_build_without_mutants() {
        for line in ["--mutant VoteTwice", "--kind engine --scoreboard f"] {
            assert_eq!(parse_error(line), NO_MUTANTS);
        }
    }

    #[test]
    fn unknown_or_inapplicable_mutant_error_lists_valid_names() {
        let names = ["SyncErrorIgnored", "TornTailAccepted"].map(str::to_owned);
        assert_eq!(unknown_mutant_error("Nope", &names), "unknown mutant \"Nope\": SyncErrorIgnored TornTailAccepted");
        let error =
            check_mutant_applies(Some("VoteTwice"), Kind::Engine, &names).expect_err("VoteTwice needs a cluster");
        assert!(error.contains("engine runs do not cover VoteTwice") && error.contains("SyncErrorIgnored"), "{error}");
        for name in [None, Some("TornTailAccepted")] {
            assert_eq!(check_mutant_applies(name, Kind::Engine, &names), Ok(()));
        }
    }
}
