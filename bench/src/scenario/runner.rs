//! Runs scenarios round by round. The servers alternate by scenario and by round, so a machine that slows down during
//! the run affects all of them.

use super::{Scenario, ScenarioError};
use crate::cluster::Kind;
use crate::load::LoadError;
use crate::report::results::{Results, summary};

/// A scenario's failure, with the server and scenario it occurred in.
#[derive(Debug, thiserror::Error)]
#[error("{kind}, {scenario}: {error}")]
pub struct RunnerError {
    kind: Kind,
    scenario: String,
    error: ScenarioError,
}

/// Runs each scenario on those of `kinds` that support it, and logs every sample. Omits a scenario that none supports.
pub async fn run(
    mut scenarios: Vec<Scenario<'_>>,
    kinds: &[Kind],
    rounds: u16,
    log: &dyn Fn(&str),
) -> Result<Vec<Results>, RunnerError> {
    for round in 0..usize::from(rounds) {
        for (index, scenario) in scenarios.iter_mut().enumerate() {
            if 0 < round && !scenario.is_repeated {
                continue;
            }
            let supported: Vec<Kind> = kinds.iter().copied().filter(|kind| scenario.kinds.contains(kind)).collect();
            for &kind in supported.iter().cycle().skip(round + index).take(supported.len()) {
                scenario.add_sample(kind, log).await?;
            }
        }
    }
    Ok(scenarios.into_iter().map(|scenario| scenario.results).filter(|results| !results.samples.is_empty()).collect())
}

impl Scenario<'_> {
    async fn add_sample(&mut self, kind: Kind, log: &dyn Fn(&str)) -> Result<(), RunnerError> {
        let name = &self.results.name;
        let sample = match (self.measure)(kind).await {
            Ok(figures) => Some(figures),
            Err(ScenarioError::Load(LoadError::Unimplemented(_))) => None,
            Err(error) => return Err(RunnerError { kind, scenario: name.clone(), error }),
        };
        log(&format!("{name:<29} {kind:<5} {}", sample.as_deref().map_or_else(|| "not served".to_owned(), summary)));
        self.results.samples.entry(kind).or_default().push(sample);
        let figures = self.results.figures();
        for (target, _) in &self.results.goals {
            let exists = figures.iter().any(|figure| figure.name == *target);
            assert!(exists || figures.is_empty(), "{name} has a goal for {target}, but no such figure");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn servers_alternate_and_run_only_what_they_support() {
        let lines = RefCell::new(Vec::new());
        let log = |line: &str| lines.borrow_mut().push(line.split_whitespace().collect::<Vec<_>>().join(":"));
        let scenario = |name| Scenario::new(name, "", |_| async { Ok(Vec::new()) });
        let once = Scenario { is_repeated: false, ..scenario("once") };
        let unsupported = Scenario { kinds: &[], ..scenario("never") };
        let results = run(vec![scenario("each"), once, unsupported], &Kind::ALL, 2, &log).await.unwrap();
        assert_eq!(lines.take().join(" "), "each:detcd each:etcd once:etcd once:detcd each:etcd each:detcd");
        assert_eq!(results.len(), 2);
    }
}
