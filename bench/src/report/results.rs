//! The figures that a scenario has measured on each server, and the goals that detcd should meet.

use std::collections::BTreeMap;

use super::stats::Spread;
use crate::cluster::Kind;

/// One measured value.
#[derive(Clone, Debug)]
pub struct Figure {
    /// The name, including the unit.
    pub name: String,
    /// Decimal places in the report.
    pub decimals: usize,
    /// NaN if it could not be measured.
    pub value: f64,
}

pub fn figure(name: impl Into<String>, decimals: usize, value: f64) -> Figure {
    Figure { name: name.into(), decimals, value }
}

/// The figures on one line, for progress output.
pub fn summary(figures: &[Figure]) -> String {
    let parts = figures.iter().map(|Figure { name, decimals, value }| format!("{name} {value:.decimals$}"));
    parts.collect::<Vec<_>>().join("; ")
}

/// An inclusive limit on one of detcd's figures.
#[derive(Clone, Copy, Debug)]
pub enum Goal {
    AtMost(f64),
    /// A limit on detcd's figure divided by this server's.
    AtMostOf(Kind, f64),
    AtLeastOf(Kind, f64),
}

/// One server's figures in one round. `None` if the server lacks a method that the scenario needs.
pub type Sample = Option<Vec<Figure>>;

/// All that the report says about a scenario.
#[derive(Clone, Debug, Default)]
pub struct Results {
    /// The name in the report and for `--rows`.
    pub name: String,
    pub description: String,
    /// Each with the name of its figure.
    pub goals: Vec<(&'static str, Goal)>,
    /// One sample per round, by server.
    pub samples: BTreeMap<Kind, Vec<Sample>>,
}

impl Results {
    /// The figures of the first sample that has any. Every other sample has the same names, or no figures.
    pub fn figures(&self) -> &[Figure] {
        self.samples.values().flatten().flatten().find(|figures| !figures.is_empty()).map_or(&[], Vec::as_slice)
    }

    pub fn is_unimplemented(&self, kind: Kind) -> bool {
        self.samples.get(&kind).is_some_and(|samples| samples.iter().all(Option::is_none))
    }

    /// The spread of one server's figure across rounds.
    pub fn spread(&self, kind: Kind, name: &str) -> Option<Spread> {
        spread_of(self.values(kind, name))
    }

    /// The spread of detcd's figure divided by another server's. Dividing within each round cancels a slow change in
    /// the machine's speed.
    pub fn ratio(&self, against: Kind, name: &str) -> Option<Spread> {
        let pairs = self.values(Kind::Detcd, name).zip(self.values(against, name));
        spread_of(pairs.filter(|(_, theirs)| 0.0 < *theirs).map(|(ours, theirs)| ours / theirs))
    }

    /// Whether the median meets the goal. `None` if a figure that the goal needs was not measured.
    pub fn meets(&self, name: &str, goal: Goal) -> Option<bool> {
        Some(match goal {
            Goal::AtMost(limit) => self.spread(Kind::Detcd, name)?.median <= limit,
            Goal::AtMostOf(against, limit) => self.ratio(against, name)?.median <= limit,
            Goal::AtLeastOf(against, limit) => limit <= self.ratio(against, name)?.median,
        })
    }

    /// One value per round, which is NaN if the figure is missing.
    fn values(&self, kind: Kind, name: &str) -> impl Iterator<Item = f64> {
        let find = move |sample: &Sample| Some(sample.as_ref()?.iter().find(|figure| figure.name == name)?.value);
        self.samples.get(&kind).into_iter().flatten().map(move |sample| find(sample).unwrap_or(f64::NAN))
    }
}

fn spread_of(values: impl Iterator<Item = f64>) -> Option<Spread> {
    Spread::of(&values.filter(|value| !value.is_nan()).collect::<Vec<_>>())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The results of a scenario `s`, with one figure `f` and one value per round.
    pub(in crate::report) fn results(by_server: &[(Kind, &[f64])]) -> Results {
        let samples = |values: &[f64]| values.iter().map(|&value| Some(vec![figure("f", 1, value)])).collect();
        let samples = by_server.iter().map(|&(kind, values)| (kind, samples(values))).collect();
        Results { name: "s".to_owned(), samples, ..Results::default() }
    }

    #[test]
    fn ratio_pairs_the_values_of_a_round_and_skips_missing_ones_and_zeros() {
        let detcd = [f64::NAN, 10.0, 30.0, 20.0, 7.0];
        let results = results(&[(Kind::Detcd, &detcd), (Kind::Etcd, &[1.0, 10.0, 10.0, 5.0, 0.0])]);
        assert_eq!(results.spread(Kind::Detcd, "f"), Some(Spread { median: 15.0, min: 7.0, max: 30.0 }));
        assert_eq!(results.ratio(Kind::Etcd, "f"), Some(Spread { median: 3.0, min: 1.0, max: 4.0 }));
    }

    #[test]
    fn goal_is_inclusive_and_needs_its_servers() {
        let results = results(&[(Kind::Detcd, &[2.0]), (Kind::Etcd, &[4.0])]);
        for (goal, expected) in [
            (Goal::AtMost(2.0), Some(true)),
            (Goal::AtMost(1.9), Some(false)),
            (Goal::AtMostOf(Kind::Etcd, 0.5), Some(true)),
            (Goal::AtMostOf(Kind::Etcd, 0.4), Some(false)),
            (Goal::AtLeastOf(Kind::Etcd, 0.5), Some(true)),
            (Goal::AtLeastOf(Kind::Etcd, 0.6), Some(false)),
            (Goal::AtLeastOf(Kind::Floor, 0.1), None),
        ] {
            assert_eq!(results.meets("f", goal), expected, "{goal:?}");
        }
    }
}
