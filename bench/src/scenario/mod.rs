//! What is measured. A *scenario* runs one server under one load, and returns named figures.
//!
//! - [`runner`]: runs scenarios round by round, alternating between the servers.
//! - `context`, `dataset`, `measure`: what the scenarios share, such as fresh servers and preloaded stores.
//! - Every other module defines some scenarios, each with its name, description, goals and code. To add a scenario, add
//!   it to the list at the top of such a module.

mod consensus;
mod context;
mod dataset;
mod full_store;
pub mod kubernetes;
mod leases;
mod measure;
mod overhead;
mod population;
mod quiet;
mod requests;
pub mod runner;
pub mod starts;
mod tools;
mod watches;

use std::io;
use std::pin::Pin;

use nix::errno::Errno;

pub use self::context::Context;
use crate::cluster::Kind;
use crate::load::LoadError;
use crate::report::results::{Figure, Goal, Results};

/// The reason a scenario failed.
#[derive(Debug, thiserror::Error)]
pub enum ScenarioError {
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("failed to read a CPU clock: {0}")]
    Clock(#[from] Errno),
    /// A server or a file operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The figures of one server in one round.
type Measured = Result<Vec<Figure>, ScenarioError>;
type Measurement<'a> = Pin<Box<dyn Future<Output = Measured> + 'a>>;

/// A benchmark that is run on each server.
pub struct Scenario<'a> {
    /// The name, description and goals. The runner adds the samples.
    results: Results,
    /// The servers that can run it.
    kinds: &'static [Kind],
    /// Whether it runs in every round, or only in the first.
    is_repeated: bool,
    measure: Box<dyn Fn(Kind) -> Measurement<'a> + 'a>,
}

impl<'a> Scenario<'a> {
    fn new<F: Future<Output = Measured> + 'a>(
        name: impl Into<String>,
        description: impl Into<String>,
        measure: impl Fn(Kind) -> F + 'a,
    ) -> Self {
        Self {
            results: Results { name: name.into(), description: description.into(), ..Results::default() },
            kinds: &[Kind::Detcd, Kind::Etcd],
            is_repeated: true,
            measure: Box::new(move |kind| Box::pin(measure(kind))),
        }
    }

    fn goal(mut self, figure: &'static str, goal: Goal) -> Self {
        self.results.goals.push((figure, goal));
        self
    }

    /// Adds the goal that detcd's figure is at most `ratio` times etcd's.
    fn at_most_of_etcd(self, figure: &'static str, ratio: f64) -> Self {
        self.goal(figure, Goal::AtMostOf(Kind::Etcd, ratio))
    }
}

/// The scenarios that `--rows` selects, in the order of the report.
pub fn selected<'a>(context: &'a Context<'a>, settings: &'a kubernetes::Settings) -> Vec<Scenario<'a>> {
    let groups = [
        kubernetes::scenarios(context, settings),
        requests::scenarios(context),
        watches::scenarios(context),
        quiet::scenarios(context),
        leases::scenarios(context),
        overhead::scenarios(context),
        tools::scenarios(context),
        population::scenarios(context),
        full_store::scenarios(context),
        consensus::scenarios(context),
    ];
    let is_selected = |name: &str| context.options.is_selected(name) || context.options.is_selected(&former_name(name));
    groups.into_iter().flatten().filter(|scenario| is_selected(&scenario.results.name)).collect()
}

/// A scenario's name in earlier releases, which `--rows` still accepts.
fn former_name(name: &str) -> String {
    let renamed =
        [("during ", "disturbed by "), ("many ", "crowd of "), ("over TLS", "by TLS"), ("failover", "leader lost")];
    renamed.iter().fold(name.to_owned(), |name, (current, former)| name.replace(current, former))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::options::Options;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        options: Options,
        #[command(flatten)]
        kubernetes: kubernetes::Overrides,
    }

    fn names(rows: &str) -> Vec<String> {
        let Arguments { options, kubernetes } = Arguments::parse_from(["detcd-bench", "--rows", rows]);
        let settings = kubernetes.settings(options.size());
        selected(&Context::new(&options, &|_| ()), &settings)
            .into_iter()
            .map(|scenario| scenario.results.name)
            .collect()
    }

    /// Users' scripts select scenarios by these names.
    #[test]
    fn scenario_names_are_stable() {
        let expected = "kubernetes load; kubernetes delete; kubernetes expiry; put 1; put 100; put 1000; \
            range, linearizable 1; range, linearizable 100; range, linearizable 1000; range, serializable 100; txn \
            100; mixed 90/10 100; fanout, one prefix; fanout, own keys; watchers of one key each; watchers of the same \
            key; watch latency; wide watches at a fixed rate; wide watches in a closed loop; single idle; cluster \
            idle; light load; lease keep-alive; lease grant; users; audit log and backup; put over TLS; range over \
            TLS; put in JSON; tools, a loop of puts; tools, a backup; many watchers; many leases; many connections; \
            store; ten times the data; during compaction; during hot compaction; during defragmentation; during \
            snapshot; during stuck watchers; during late watcher; during large range; during whole range; during \
            sorted range; during wrong passwords; during noisy tenant; cluster put one; cluster put many; cluster \
            range; cluster fixed rate; cluster failover; cluster catch-up";
        assert_eq!(names("").join("; "), expected);
    }

    #[test]
    fn former_names_still_select_their_scenarios() {
        let selected = names("disturbed by snapshot,crowd of leases,put by TLS,cluster leader lost");
        assert_eq!(selected, ["put over TLS", "many leases", "during snapshot", "cluster failover"]);
    }
}
