//! Operator actions that replace a member's machine, either for a joining member or to simulate total data loss.

use detcd_io::boot::options::RunningCluster;

use crate::machine::Crash;
use crate::world::{World, configure_as, limited};

/// An operator action that replaces a member's machine.
#[derive(Clone, Debug)]
pub(crate) enum Order {
    /// A member joins this cluster on an empty machine.
    Join(RunningCluster),
    /// The machine and all its data are lost. If a running cluster is given, the member restarts under its old name and
    /// must refuse to bootstrap again.
    Wipe(Option<RunningCluster>),
}

/// The state that the operator wants a member to be in.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Standing {
    /// The member should run.
    Wanted,
    /// No member should run on this machine.
    Idle,
    /// The member is started once and must refuse to start.
    OnTrial,
}

impl World {
    /// Kills the member permanently.
    pub(crate) async fn dismiss(&mut self) {
        self.standing = Standing::Idle;
        self.crash(Crash::Kill).await;
    }

    /// Replaces the machine and reconfigures the member as the action requires.
    pub(crate) async fn carry_out(&mut self, order: Order) {
        self.machine().look().trace.line(|| format!("order: {order:?}"));
        if self.machine.strike(Crash::PowerCut) {
            self.machine.crashed().await;
            self.on_crashed();
        }
        self.machine.replace();
        let seat = self.given.seat.as_ref().expect("only members of clusters are given orders");
        let (words, others, standing) = match order {
            Order::Join(others) => (seat.joining_words(&others.members), Some(others), Standing::Wanted),
            Order::Wipe(None) => (seat.words(), None, Standing::Idle),
            Order::Wipe(others) => (seat.words(), others, Standing::OnTrial),
        };
        let config = configure_as(&self.options.member, &words);
        self.config = limited(config, &self.options, seat.place);
        self.config.asked.others = others;
        self.standing = standing;
    }
}
