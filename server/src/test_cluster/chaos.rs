//! Draws an endless fault schedule from a seed. It reads no clock and no cluster state, so the seed repeats it.

use std::time::Duration;

use detcd_io::entropy::Entropy;

/// The order decides what a seed draws.
pub(super) const FAULTS: [&str; 8] =
    ["ambiguous-write", "stall-watchers", "compact", "expire-lease", "kill", "partition", "nospace", "restore"];

#[derive(Debug, Eq, PartialEq)]
pub(super) struct ChaosConfig {
    pub(super) seed: u64,
    /// The mean duration of a fault, and of the pause before it.
    pub(super) interval: Duration,
    /// `None` selects all faults that keep etcd's guarantees.
    pub(super) faults: Option<Vec<&'static str>>,
}

pub(super) struct Schedule {
    rng: Entropy,
    interval: Duration,
    faults: Vec<&'static str>,
    has_followers: bool,
    /// The step that ends the current fault.
    end: Option<(Duration, String)>,
}

impl Schedule {
    pub(super) fn new(ChaosConfig { seed, interval, faults }: ChaosConfig, members: usize) -> Self {
        let has_followers = 1 < members;
        let is_default = |fault: &&str| *fault != "restore" && (has_followers || *fault != "partition");
        let faults = faults.unwrap_or_else(|| FAULTS.into_iter().filter(is_default).collect());
        Self { rng: Entropy::seeded(seed), interval, faults, has_followers, end: None }
    }

    /// The next command, and the delay between the end of the previous command and its start.
    pub(super) fn next_step(&mut self) -> (Duration, String) {
        if let Some(step) = self.end.take() {
            return step;
        }
        let [pause, duration] = [(); 2].map(|()| self.interval * self.rng.draw(50, 150) as u32 / 100);
        let (start, end) = match self.faults[self.rng.draw(0, self.faults.len() as u64 - 1) as usize] {
            "compact" => ("stall-watchers".to_owned(), "compact"),
            "restore" => ("backup".to_owned(), "restore"),
            "ambiguous-write" => (format!("ambiguous-write?count={}", self.rng.draw(1, 3)), "heal"),
            fault @ ("kill" | "partition") => {
                let member = if self.has_followers && self.rng.draw(0, 1) == 1 { "follower" } else { "leader" };
                (format!("{fault}?member={member}"), "heal")
            }
            fault => (fault.to_owned(), "heal"),
        };
        self.end = Some((duration, end.to_owned()));
        (pause, start)
    }
}
