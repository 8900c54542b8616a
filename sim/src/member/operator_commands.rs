//! Operator actions that replace a member's machine, either for a joining member or to simulate total data loss.

use detcd_io::boot::options::RunningCluster;

use crate::machine::Crash;
use crate::member::world::{World, configure_with_args, with_sim_settings};

/// An operator action on a member's machine.
#[derive(Clone, Debug)]
pub(crate) enum OperatorAction {
    /// A member joins this cluster on an empty machine.
    Join(RunningCluster),
    /// The machine and all its data are lost. If a running cluster is given, the member restarts under its old name and
    /// must refuse to bootstrap again.
    Wipe(Option<RunningCluster>),
    /// The member is started or gracefully stopped. It keeps its machine.
    SetRunning(bool),
}

/// The state that the operator wants a member to be in.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum DesiredState {
    /// The member should run.
    Running,
    /// No member should run on this machine.
    Idle,
    /// The member is started once and must refuse to start.
    MustRefuseStart,
}

impl World {
    /// Kills the member permanently.
    pub(crate) async fn decommission(&mut self) {
        self.desired_state = DesiredState::Idle;
        self.crash(Crash::Kill).await;
    }

    /// Replaces the machine and reconfigures the member as the action requires.
    pub(crate) async fn execute(&mut self, action: OperatorAction) {
        self.machine().lock().trace.log(|| format!("order: {action:?}"));
        if let OperatorAction::SetRunning(should_run) = action {
            if self.should_run() && !should_run {
                self.machine.crash(Crash::Stop);
            }
            self.desired_state = if should_run { DesiredState::Running } else { DesiredState::Idle };
            return;
        }
        if self.machine.try_crash(Crash::PowerCut) {
            self.machine.crashed().await;
            self.on_crashed();
        }
        self.machine.replace();
        let node_config = self.shared.node_config.as_ref().expect("operator actions apply only to cluster members");
        let (args, running_cluster, desired_state) = match action {
            OperatorAction::Join(running_cluster) => {
                (node_config.join_args(&running_cluster.members), Some(running_cluster), DesiredState::Running)
            }
            OperatorAction::SetRunning(_) => unreachable!("handled above"),
            OperatorAction::Wipe(None) => (node_config.bootstrap_args(), None, DesiredState::Idle),
            OperatorAction::Wipe(running_cluster) => {
                (node_config.bootstrap_args(), running_cluster, DesiredState::MustRefuseStart)
            }
        };
        let config = configure_with_args(&self.options.member, &args);
        self.config = with_sim_settings(config, &self.options, node_config.slot);
        self.config.start_options.running_cluster = running_cluster;
        self.desired_state = desired_state;
    }
}
