//! Compares the twins of a situation, confirms each difference, names its cause and shrinks it.

mod exceptions;

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::ops::RangeInclusive;

use detcd_core::policy::{Policies, Policy};

pub use self::exceptions::Exception;
use super::experience::{Experience, Harm};
use super::run::run;
use super::situation::{Client, Situation, Work};
use crate::check::Violation;
use crate::record::TraceOutput;

/// The scheduling seed of the first pair, and those of the reruns.
const FIRST_SCHEDULE: u64 = 0;
const RERUNS: RangeInclusive<u64> = 1..=5;
/// A difference counts if at most this many reruns lack it.
const MISSES_MAX: usize = 1;
/// The twin's scheduling seeds are this far from the subject's, so that a control run can differ from its twin.
const TWIN_SCHEDULE_OFFSET: u64 = 100;

/// A confirmed way in which one client is worse off.
#[derive(Clone, Debug)]
pub struct Finding {
    pub situation: Situation,
    /// An index into the situation's clients. One past the last stands for the cluster as a whole.
    position: usize,
    pub harm: Harm,
    /// The policies that cause the harm. Empty if it remains with all of them disabled.
    pub causes: Vec<Policy>,
    pub with_policies: Experience,
    pub without_policies: Experience,
    /// Whether the harm needs another client's import, which was served with the policies and mostly lost without them.
    needs_served_import: bool,
}

/// The result of comparing the twins of one situation.
#[derive(Clone, Debug, Default)]
pub struct Comparison {
    pub findings: Vec<Finding>,
    /// The clients that were better off with the policies in the first pair of runs, by the same rules.
    pub better_off: usize,
}

/// Compares members that have these `policies` with members that have none. To measure the noise of the comparison,
/// pass [`Policies::ALL_DISABLED`].
///
/// # Errors
/// One of the runs violated an invariant.
pub fn compare(situation: &Situation, policies: Policies) -> Result<Comparison, Violation> {
    let mut runs = Runs::new(situation);
    let mut comparison = Comparison::default();
    for position in 0..=situation.clients.len() {
        let (subject, twin) = runs.pair(policies, FIRST_SCHEDULE, position)?;
        let is_better = |harm: &Harm| *harm != Harm::Stall && harm.is_suffered(&twin, &subject);
        comparison.better_off += usize::from(Harm::ALL.iter().any(is_better));
        // One harm often brings others with it, so a client has at most one finding.
        for harm in Harm::ALL.into_iter().filter(|harm| harm.is_suffered(&subject, &twin)) {
            if let Some(finding) = runs.investigate(policies, position, harm)? {
                comparison.findings.push(finding);
                break;
            }
        }
    }
    Ok(comparison)
}

/// Prints the trace of the first run of a situation.
///
/// # Errors
/// The run violated an invariant.
pub fn trace(situation: &Situation, policies: Policies) -> Result<(), Violation> {
    run(situation, policies, FIRST_SCHEDULE, TraceOutput::Print).map(drop)
}

/// The runs of one situation. Each is made once, when it is first needed.
struct Runs<'a> {
    situation: &'a Situation,
    /// By the disabled policies and the scheduling seed.
    results: BTreeMap<(Vec<Policy>, u64), Vec<Experience>>,
}

impl<'a> Runs<'a> {
    const fn new(situation: &'a Situation) -> Self {
        Self { situation, results: BTreeMap::new() }
    }

    fn experience(&mut self, policies: Policies, schedule: u64, position: usize) -> Result<Experience, Violation> {
        let key = (policies.disabled().collect(), schedule);
        if !self.results.contains_key(&key) {
            let experiences = run(self.situation, policies, schedule, TraceOutput::Discard)?;
            self.results.insert(key.clone(), experiences);
        }
        Ok(self.results[&key][position].clone())
    }

    /// What one client saw with these policies, and what it saw without any.
    fn pair(
        &mut self,
        policies: Policies,
        schedule: u64,
        position: usize,
    ) -> Result<(Experience, Experience), Violation> {
        let subject = self.experience(policies, schedule, position)?;
        let twin = self.experience(Policies::ALL_DISABLED, schedule + TWIN_SCHEDULE_OFFSET, position)?;
        Ok((subject, twin))
    }

    fn shows(&mut self, policies: Policies, schedule: u64, position: usize, harm: Harm) -> Result<bool, Violation> {
        let (subject, twin) = self.pair(policies, schedule, position)?;
        Ok(harm.is_suffered(&subject, &twin))
    }

    /// Returns a finding if enough reruns show the harm.
    fn investigate(&mut self, policies: Policies, position: usize, harm: Harm) -> Result<Option<Finding>, Violation> {
        let mut showing = Vec::new();
        for (reruns_before, schedule) in RERUNS.enumerate() {
            if self.shows(policies, schedule, position, harm)? {
                showing.push(schedule);
            } else if MISSES_MAX <= reruns_before - showing.len() {
                return Ok(None);
            }
        }
        if self.is_due_to_the_schedules(policies, &showing, position, harm)? {
            return Ok(None);
        }
        let (with_policies, without_policies) = self.pair(policies, showing[0], position)?;
        let causes = self.causes(policies, &showing[..2], position, harm)?;
        let needs_served_import =
            causes == [Policy::FastFailover] && self.needs_served_import(policies, &showing[..2], position, harm)?;
        let situation = self.situation.clone();
        Ok(Some(Finding { situation, position, harm, causes, with_policies, without_policies, needs_served_import }))
    }

    /// Whether each of these schedules shows the harm without any policy too. The twins have different schedules, so
    /// chance alone can favor one of them in four reruns. A stall counts anyway, and a control run measures this noise.
    fn is_due_to_the_schedules(
        &mut self,
        policies: Policies,
        schedules: &[u64],
        position: usize,
        harm: Harm,
    ) -> Result<bool, Violation> {
        if harm == Harm::Stall || policies == Policies::ALL_DISABLED {
            return Ok(false);
        }
        for schedule in schedules {
            if !self.shows(Policies::ALL_DISABLED, *schedule, position, harm)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether another client's import gets over twice as many puts through as its twin, and the harm ends without that
    /// import. The two clusters then have different loads, so the client's twin is no measure for it.
    fn needs_served_import(
        &mut self,
        policies: Policies,
        schedules: &[u64],
        position: usize,
        harm: Harm,
    ) -> Result<bool, Violation> {
        let situation = self.situation;
        let is_other_import =
            |index: &usize| *index != position && matches!(situation.clients[*index].work, Work::Import { .. });
        for index in (0..situation.clients.len()).filter(is_other_import) {
            let (subject, twin) = self.pair(policies, schedules[0], index)?;
            if subject.requests - subject.failures <= 2 * (twin.requests - twin.failures) {
                continue;
            }
            let mut without_import = situation.clone();
            without_import.clients.remove(index);
            let position = position - usize::from(index < position);
            if !Runs::new(&without_import).shows_in_any(policies, schedules, position, harm)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The policies without which the harm is gone under these `schedules`. If no single one is needed, several do the
    /// same harm, and those are named that do it alone.
    fn causes(
        &mut self,
        policies: Policies,
        schedules: &[u64],
        position: usize,
        harm: Harm,
    ) -> Result<Vec<Policy>, Violation> {
        let enabled = || Policy::ALL.into_iter().filter(|policy| policies.is_enabled(*policy));
        if harm == Harm::Stall && self.shows_in_any(Policies::ALL_DISABLED, schedules, position, harm)? {
            return Ok(Vec::new());
        }
        let mut causes = Vec::new();
        for policy in enabled() {
            if !self.shows_in_any(policies.without(policy), schedules, position, harm)? {
                causes.push(policy);
            }
        }
        if causes.is_empty() {
            for policy in enabled() {
                let others = Policy::ALL.into_iter().filter(|other| *other != policy);
                let alone = others.fold(Policies::ALL_ENABLED, Policies::without);
                if self.shows_in_any(alone, schedules, position, harm)? {
                    causes.push(policy);
                }
            }
        }
        Ok(causes)
    }

    fn shows_in_any(
        &mut self,
        policies: Policies,
        schedules: &[u64],
        position: usize,
        harm: Harm,
    ) -> Result<bool, Violation> {
        for schedule in schedules {
            if self.shows(policies, *schedule, position, harm)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Finding {
    /// The client that is worse off, or `None` for the cluster as a whole.
    #[must_use]
    pub fn client(&self) -> Option<&Client> {
        self.situation.clients.get(self.position)
    }

    /// Removes the clients, faults and compactions that the harm does not need.
    ///
    /// # Errors
    /// One of the runs violated an invariant.
    pub fn shrink(mut self, policies: Policies) -> Result<Self, Violation> {
        for index in (0..self.situation.clients.len()).rev() {
            if index != self.position {
                let mut smaller = self.situation.clone();
                smaller.clients.remove(index);
                let position = self.position - usize::from(index < self.position);
                self.adopt_if_harmful(&smaller, position, policies)?;
            }
        }
        for index in (0..self.situation.spells.len()).rev() {
            let mut smaller = self.situation.clone();
            smaller.spells.remove(index);
            self.adopt_if_harmful(&smaller, self.position, policies)?;
        }
        if self.situation.compaction_millis.is_some() {
            let smaller = Situation { compaction_millis: None, ..self.situation.clone() };
            self.adopt_if_harmful(&smaller, self.position, policies)?;
        }
        Ok(self)
    }

    /// Two pairs of runs decide, because the finding is already confirmed.
    fn adopt_if_harmful(&mut self, smaller: &Situation, position: usize, policies: Policies) -> Result<(), Violation> {
        let mut runs = Runs::new(smaller);
        for schedule in RERUNS.take(2) {
            if !runs.shows(policies, schedule, position, self.harm)? {
                return Ok(());
            }
        }
        (self.with_policies, self.without_policies) = runs.pair(policies, *RERUNS.start(), position)?;
        self.situation = smaller.clone();
        self.position = position;
        Ok(())
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let causes: Vec<_> = self.causes.iter().map(|policy| policy.name()).collect();
        let causes = if causes.is_empty() { "no policy".to_owned() } else { causes.join(" and ") };
        writeln!(f, "{}, because of {causes}", self.harm.description())?;
        writeln!(f, "  situation:         {}", self.situation)?;
        if let Some(client) = self.client() {
            writeln!(f, "  client:            {client}")?;
        }
        writeln!(f, "  with the policies: {}", self.with_policies)?;
        write!(f, "  without them:      {}", self.without_policies)
    }
}
