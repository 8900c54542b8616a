//! Supervises one member on a simulated machine: starts it, observes how it exits and restarts it.
//!
//! A run has two phases. In the first, the configured faults are injected while clients work. In the second, all faults
//! are healed and the workload continues; after a fixed point every operation must get a response (the progress
//! invariant). Finally the member shuts down gracefully, so that all applied state is committed to the store.

use std::path::Path;
use std::time::Duration;

use detcd_config::{self as config, Config};
use detcd_core::policy::{Policies, Policy};
use detcd_io::boot::execute::{BootConfig, BootError};
use detcd_io::boot::machine::Machine as Hardware;
use detcd_io::boot::refusal::StartRefusal;
use detcd_io::clock::wall_millis;
use detcd_io::entropy::Entropy;
use detcd_io::fault::Fault;
use detcd_io::store::leases::LeaseSettings;
use detcd_io::wal::WalError;
use detcd_member::start::boot_config;
use madsim::runtime::{Handle, NodeHandle};
use tokio::sync::mpsc;

use crate::check::bounds::HighWaterMarks;
use crate::check::consensus::ConsensusLedger;
use crate::check::{Invariant, Violation};
use crate::clients::link::Endpoints;
use crate::machine::{Crash, DATA_DIR, Machine};
use crate::member::gauges::Gauges;
use crate::member::node_config::NodeConfig;
use crate::member::operator_commands::{DesiredState, OperatorAction};
use crate::member::process::{IncarnationParams, MemberEvent, MemberSetup, run_incarnation};
use crate::mutants::Mutant;
use crate::random::{chance, rng_for};
use crate::record::leases::LeaseRecorder;
use crate::record::timeline::{ProcessStage, TraceEvent};
use crate::scenario::addresses::ip;
use crate::scenario::options::{CHECKPOINT_MILLIS, LEASE_TTL_MIN, MemberOptions, Options};

/// The WAL directory when it is outside the data directory.
const SEPARATE_WAL_DIR: &str = "/log/wal";
/// Probability, per mille, that a removed member is restarted.
const RESTART_REMOVED_PER_MILLE: u64 = 300;
/// In runs with store faults. Long enough for clients to reach corrupt rows first.
const SCRUB_INTERVAL: Duration = Duration::from_secs(5);
const DEFAULT_BATCH_MILLIS: u64 = 100;
/// Maximum time from start until a member serves requests, in the absence of faults.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// Builds the configuration of a single member, using the binary's flag parser.
#[must_use]
pub fn configure(options: &MemberOptions) -> Config {
    configure_with_args(options, &["--name=sim".to_owned()])
}

/// Builds the configuration of the member that the `identity_args` flags identify.
pub(crate) fn configure_with_args(options: &MemberOptions, identity_args: &[String]) -> Config {
    let mut args: Vec<String> = [
        format!("--data-dir={DATA_DIR}"),
        format!("--snapshot-count={}", options.snapshot_entries),
        format!("--snapshot-catchup-entries={}", options.catch_up_entries),
        format!("--max-wals={}", options.wals_max),
        format!("--compaction-batch-limit={}", options.steps.sweep_rows),
        format!("--backend-batch-limit={}", options.batch.operations),
        format!("--election-timeout={}", options.election_millis),
        // The minimum cost. Slow hashing would only waste time in the simulator.
        "--bcrypt-cost=4".to_owned(),
    ]
    .into();
    args.extend_from_slice(identity_args);
    // Without the flag, a member uses that default, and defers its commits under light load.
    if options.batch.millis != DEFAULT_BATCH_MILLIS {
        args.push(format!("--backend-batch-interval={}ms", options.batch.millis));
    }
    if options.quota_bytes > 0 {
        args.push(format!("--quota-backend-bytes={}", options.quota_bytes));
    }
    if options.retention_seconds > 0 {
        args.push(format!("--auto-compaction-retention={}s", options.retention_seconds));
    }
    if options.separate_wal_dir {
        args.push(format!("--wal-dir={SEPARATE_WAL_DIR}"));
    }
    let outcome = config::read(&args, &[], super::deployment::read_config_file);
    match outcome.result {
        Ok(config::Request::Start(mut config)) => {
            config.store.copy_chunk = options.steps.copy;
            config.store.apply_budget.keys = options.steps.apply_keys;
            *config
        }
        other => panic!("failed to parse the simulator's member flags: {other:?}"),
    }
}

/// Applies the options that have no corresponding flag.
///
/// The member's clock may drift, which makes its heartbeat interval, and every timeout derived from it, shorter or
/// longer than those of other members.
pub(crate) fn with_sim_settings(mut config: Config, options: &Options, index: usize) -> Config {
    let watch_load = &options.watch;
    config.watch.limits = watch_load.limits;
    config.limits.memory = options.memory_shares();
    config.store.overlay_max = options.member.overlay_max;
    if options.features.auto_defragment {
        // A simulated store has no free pages, so only thresholds of zero start an automatic defragmentation.
        let reclaim = &mut config.store.reclaim;
        (reclaim.delay, reclaim.free_bytes_min, reclaim.free_percent_min) = (Some(Duration::from_secs(8)), 0, 0);
    }
    config.store.reclaim.recovers_quota = options.recovers_quota();
    if options.cluster.store_fault_millis > 0 {
        config.store.scrub_interval = Some(SCRUB_INTERVAL);
    }
    let drift = options.cluster.clocks.drift;
    if drift > 0 {
        let mut rng = rng_for(options.seed ^ index as u64, "drift\0");
        let micros = config.raft.heartbeat.as_micros() as u64;
        config.raft.heartbeat = Duration::from_micros(micros * rng.draw(1_000 - drift, 1_000 + drift) / 1_000);
    }
    if options.cluster.mixes_policies {
        let mut rng = rng_for(options.seed ^ index as u64, "disabled");
        let disabled = Policy::ALL.into_iter().filter(|_| chance(&mut rng, 500));
        config.policies = disabled.fold(Policies::ALL_ENABLED, Policies::without);
    }
    config.watch.progress_interval = Duration::from_millis(watch_load.progress_millis);
    if let Some(users) = options.users() {
        config.auth.token_ttl = Duration::from_secs(users.token_seconds);
    }
    config
}

/// A member that fails to start on a corrupt WAL must name the WAL in its error.
fn check_corrupt_wal_error(error: &BootError) -> Option<Violation> {
    let text = error.to_string();
    let mentions_wal = matches!(error, BootError::Malformed(_)) || text.contains(".wal") || text.contains("/wal");
    let message = || format!("the boot error for a corrupt WAL does not name the WAL: {text}");
    (!mentions_wal).then(|| Violation::new(Invariant::Recovery, message()))
}

fn rebootstrap_violation() -> Violation {
    let message = "a member that lost its disk is serving again under its old name".to_owned();
    Violation::new(Invariant::Recovery, message)
}

/// A member, its machine and the supervisor state that manages it.
pub struct World {
    pub(crate) machine: Machine,
    pub(crate) config: Config,
    pub(crate) options: Options,
    pub(crate) shared: MemberSetup,
    node: NodeHandle,
    rng: Entropy,
    channels: Channels,
    state: State,
    pub(crate) desired_state: DesiredState,
    /// Whether a forcing has removed this member, which the consensus ledger does not record.
    pub(crate) is_forced_out: bool,
    /// Records lease operations and the member's state changes that affect leases.
    pub leases: LeaseRecorder,
    /// Replaces the lease settings, for a scenario with a lease oracle of its own.
    pub(crate) lease_settings: Option<LeaseSettings>,
    /// The first violation observed during the run.
    violation: Option<Violation>,
}

/// The supervisor's input channels.
struct Channels {
    /// Events from the member process.
    event_rx: mpsc::UnboundedReceiver<MemberEvent>,
    event_tx: mpsc::UnboundedSender<MemberEvent>,
    /// Commands from the operator.
    command_rx: mpsc::UnboundedReceiver<OperatorAction>,
    command_tx: mpsc::UnboundedSender<OperatorAction>,
}

/// The reason that the supervisor woke up.
enum Wakeup {
    Crashed,
    Event(MemberEvent),
    Command(OperatorAction),
}

/// Lifecycle state of the member process.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    Down,
    Starting,
    Serving,
}

impl World {
    /// Creates a single-member world. The member is not started.
    #[must_use]
    pub fn new(options: &Options, machine: Machine, mutant: Option<Mutant>) -> Self {
        Self::with_node_config(options, machine, mutant, None)
    }

    /// Creates the world of a cluster member, or of a single member if `node_config` is `None`.
    #[must_use]
    pub fn with_node_config(
        options: &Options,
        machine: Machine,
        mutant: Option<Mutant>,
        node_config: Option<NodeConfig>,
    ) -> Self {
        let (event_tx, event_rx) = mpsc::unbounded_channel();
        let (command_tx, command_rx) = mpsc::unbounded_channel();
        let is_idle = node_config.as_ref().is_some_and(|node_config| node_config.initial_members <= node_config.slot);
        let gauges = Gauges::new(machine.lock().recorder.clone());
        let (node, config, salt) = match &node_config {
            None => (("member".to_owned(), ip(0)), configure(&options.member), 0),
            Some(node_config) => (
                (node_config.name(), node_config.ip()),
                configure_with_args(&options.member, &node_config.bootstrap_args()),
                node_config.slot as u64,
            ),
        };
        let (name, ip) = node;
        Self {
            machine,
            config: with_sim_settings(config, options, usize::try_from(salt).expect("the member index fits in usize")),
            options: options.clone(),
            shared: MemberSetup { mutant, kind: options.kind, endpoints: Endpoints::default(), gauges, node_config },
            node: Handle::current().create_node().name(name).ip(ip).build(),
            rng: rng_for(options.seed ^ salt << 40, "world"),
            channels: Channels { event_rx, event_tx, command_rx, command_tx },
            state: State::Down,
            desired_state: if is_idle { DesiredState::Idle } else { DesiredState::Running },
            is_forced_out: false,
            leases: LeaseRecorder::default(),
            lease_settings: None,
            violation: None,
        }
    }

    /// Reports the first violation observed so far.
    ///
    /// # Errors
    /// Returns the violation, if there is one.
    pub fn check(&self) -> Result<(), Violation> {
        // Consensus violations take precedence, since they may cause the others.
        let consensus = self.shared.node_config.as_ref().map_or(Ok(()), NodeConfig::check);
        consensus.and_then(|()| self.violation.clone().map_or(Ok(()), Err))
    }

    /// The endpoints through which clients reach the member.
    #[must_use]
    pub const fn endpoints(&self) -> &Endpoints {
        &self.shared.endpoints
    }

    /// High-water marks of the member's bounded resources.
    #[must_use]
    pub fn high_water_marks(&self) -> HighWaterMarks {
        let max_rows_per_read = self.machine.lock().counts.max_rows_per_read;
        HighWaterMarks { max_rows_per_read, ..self.shared.gauges.high_water_marks() }
    }

    #[must_use]
    pub const fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Whether the member is the leader. Always true for a single member.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.shared.node_config.as_ref().is_none_or(|node_config| node_config.ledger.is_leader(node_config.slot))
    }

    fn record_stage(&self, stage: ProcessStage) {
        self.machine.lock().trace.record_event(|| TraceEvent::Stage(stage));
    }

    /// Whether the member is serving and not shutting down.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.state == State::Serving && !self.machine.is_shutting_down()
    }

    /// Returns a sender for operator commands.
    pub(crate) fn command_sender(&self) -> mpsc::UnboundedSender<OperatorAction> {
        self.channels.command_tx.clone()
    }

    #[must_use]
    pub fn wal_dir(&self) -> &Path {
        &self.config.data.paths.wal_dir
    }

    /// The cluster-wide consensus record, or `None` for a single member.
    #[must_use]
    pub fn ledger(&self) -> Option<&ConsensusLedger> {
        self.shared.node_config.as_ref().map(|node_config| &node_config.ledger)
    }

    /// The member's index in the cluster, or `None` for a single member.
    #[must_use]
    pub fn index(&self) -> Option<usize> {
        self.shared.node_config.as_ref().map(|node_config| node_config.slot)
    }

    #[must_use]
    pub fn should_run(&self) -> bool {
        self.desired_state != DesiredState::Idle
    }

    /// Whether the member was started and has not exited.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.state != State::Down
    }

    /// Suspends the member's process. Time continues to pass.
    pub fn pause(&self) {
        self.machine.lock().trace.log(|| "pause".to_owned());
        self.record_stage(ProcessStage::Paused);
        Handle::current().pause(self.node.id());
        if let Some(node_config) = &self.shared.node_config {
            node_config.net.pause(node_config.slot);
        }
    }

    /// Resumes a paused member.
    pub fn resume(&self) {
        self.machine.lock().trace.log(|| "resume".to_owned());
        self.record_stage(ProcessStage::Resumed);
        Handle::current().resume(self.node.id());
        if let Some(node_config) = &self.shared.node_config {
            node_config.net.resume(node_config.slot);
        }
    }

    /// Starts the member.
    pub fn start(&mut self) {
        self.start_after(None);
    }

    fn start_after(&mut self, corruption: Option<Fault>) {
        assert!(self.state == State::Down, "the member is already running");
        // Discard stale events from the previous incarnation.
        while self.channels.event_rx.try_recv().is_ok() {}
        Handle::current().restart(self.node.id());
        self.node = Handle::current().get_node(self.node.id()).expect("the node exists");
        let incarnation = self.machine.begin_incarnation(self.node.id());
        self.machine.lock().recorder.begin_incarnation();
        self.machine.lock().trace.log(|| "start".to_owned());
        self.record_stage(ProcessStage::Starting);
        let settings = self.boot_settings();
        let config = self.config.clone();
        let event_tx = self.channels.event_tx.clone();
        let seed = self.rng.draw(0, u64::MAX);
        let (shared, node) = (self.shared.clone(), self.node.clone());
        let wall_millis = self.wall_millis();
        self.node.spawn(async move {
            let running = IncarnationParams {
                seed,
                corruption,
                wall_millis,
                setup: shared,
                node,
                event_sender: event_tx.clone(),
            };
            let event = run_incarnation(incarnation, settings, config, running).await;
            let _ = event_tx.send(event);
        });
        self.state = State::Starting;
    }

    /// The wall clock time at startup. The clock may have jumped in either direction.
    fn wall_millis(&mut self) -> u64 {
        match self.options.cluster.clocks.jump_millis {
            0 => wall_millis(),
            jump => (wall_millis() + self.rng.draw(0, 2 * jump)).saturating_sub(jump),
        }
    }

    fn boot_settings(&self) -> BootConfig {
        let hardware = Hardware { arch: "amd64".to_owned(), unsupported_arch: None, fd_limit: 65_536 };
        let mut start = boot_config(&self.config, hardware);
        assert!(start.leases.ttl_min == LEASE_TTL_MIN, "the oracles assume this minimum lease TTL");
        start.leases.lessor_config.checkpoint_interval = CHECKPOINT_MILLIS;
        start.leases = self.lease_settings.unwrap_or(start.leases);
        start.segment_bytes = self.options.member.segment_bytes;
        start.index_batch_rows_max = self.options.member.steps.index_load_rows;
        crate::mutants::inject_mutant(start, self.shared.mutant)
    }

    /// Waits up to `timeout` for a crash, a member event or an operator command, and handles it.
    pub async fn wait_for_event(&mut self, timeout: Duration) {
        let wakeup = tokio::time::timeout(timeout, async {
            tokio::select! {
                biased;
                () = self.machine.crashed() => Wakeup::Crashed,
                Some(event) = self.channels.event_rx.recv() => Wakeup::Event(event),
                Some(command) = self.channels.command_rx.recv() => Wakeup::Command(command),
            }
        });
        match wakeup.await {
            Err(_) => {}
            Ok(Wakeup::Crashed) => self.on_crashed(),
            Ok(Wakeup::Event(event)) => self.on_event(event),
            Ok(Wakeup::Command(command)) => self.execute(command).await,
        }
    }

    /// Marks the member as down, reverts injected corruption and checks that its on-disk state is consistent.
    pub(crate) fn on_crashed(&mut self) {
        self.on_down();
        self.machine.lock().undo_corruption();
        self.check_disk_state();
    }

    fn on_event(&mut self, event: MemberEvent) {
        if self.state == State::Down {
            // The event was sent before a crash and received after it.
            return;
        }
        self.machine.lock().trace.log(|| format!("news: {event:?}"));
        let violation = match event {
            MemberEvent::Ready if self.desired_state == DesiredState::MustRefuseStart => Some(rebootstrap_violation()),
            MemberEvent::Ready => {
                self.state = State::Serving;
                self.record_stage(ProcessStage::Serving);
                if self.shared.node_config.is_none() {
                    self.leases.start_serving();
                }
                return;
            }
            MemberEvent::Stopped => None,
            MemberEvent::Rejoining => {
                self.on_exited(None);
                return self.start_after(None);
            }
            MemberEvent::Reloading => {
                assert!(self.options.features.memory_limits, "a member with ample memory restarted for a snapshot");
                self.on_exited(None);
                return self.start_after(None);
            }
            MemberEvent::Restarting { corruption } => {
                let violation = match &corruption {
                    Some(fault) => self.check_fault(fault),
                    None => self.on_removed(),
                };
                self.on_exited(violation);
                return self.start_after(corruption);
            }
            // The store reports the removal before the WAL is read, so this also happens with a corrupt WAL.
            MemberEvent::Removed
            | MemberEvent::BootFailed(BootError::Refused(StartRefusal::Removed))
            | MemberEvent::BootFailedOnCorruptWal(BootError::Refused(StartRefusal::Removed)) => self.on_removed(),
            MemberEvent::BootFailed(BootError::Refused(StartRefusal::AlreadyBootstrapped { .. }))
                if self.desired_state == DesiredState::MustRefuseStart =>
            {
                self.desired_state = DesiredState::Idle;
                None
            }
            MemberEvent::BootFailed(BootError::Fault(fault) | BootError::Wal(WalError::Fault(fault)))
            | MemberEvent::Faulted(fault) => self.check_fault(&fault),
            MemberEvent::BootFailedOnCorruptWal(
                BootError::Fault(fault @ Fault::Disk { .. })
                | BootError::Wal(WalError::Fault(fault @ Fault::Disk { .. })),
            ) => self.check_fault(&fault),
            MemberEvent::Inconsistent(inconsistency) => {
                Some(Violation::new(Invariant::Corruption, inconsistency.to_string()))
            }
            MemberEvent::BootFailedOnCorruptWal(error) => check_corrupt_wal_error(&error),
            MemberEvent::BootFailed(error) => {
                Some(Violation::new(Invariant::Recovery, format!("the member failed to start: {error}")))
            }
        };
        self.on_exited(violation);
    }

    fn on_exited(&mut self, violation: Option<Violation>) {
        self.on_down();
        self.machine.end_process();
        // Kill the member's remaining tasks.
        Handle::current().kill(self.node.id());
        self.violation = self.violation.take().or(violation);
        self.check_disk_state();
    }

    /// Records that the process has exited and disconnects it.
    fn on_down(&mut self) {
        self.state = State::Down;
        self.record_stage(ProcessStage::Down);
        self.shared.endpoints.local_client.close();
        match &self.shared.node_config {
            None => self.leases.stop_serving(),
            Some(node_config) => node_config.leave(),
        }
    }

    /// Handles a member that exited because it was permanently removed. Some such members are restarted, and must
    /// report the removal again.
    fn on_removed(&mut self) -> Option<Violation> {
        let Some(node_config) = self.shared.node_config.as_ref() else {
            let message = "the only member exited as if it had been removed".to_owned();
            return Some(Violation::new(Invariant::Recovery, message));
        };
        if !self.is_forced_out && !node_config.ledger.is_removed(node_config.net.id_at(node_config.slot)) {
            let message = "a member exited as removed, but was never removed".to_owned();
            return Some(Violation::new(Invariant::Consensus, message));
        }
        if node_config.deployment.is_none() && !chance(&mut self.rng, RESTART_REMOVED_PER_MILLE) {
            self.desired_state = DesiredState::Idle;
        }
        None
    }

    /// A member may exit with a disk fault only if the disk failed during this incarnation. A full disk does not count
    /// as a failure; it may only prevent the creation of a new member's WAL, or a repair.
    fn check_fault(&self, fault: &Fault) -> Option<Violation> {
        let was_corrupted = self.machine.lock().stores.was_corrupted;
        if was_corrupted && (fault.is_store_corrupt() || fault.is_no_space() && self.state == State::Starting) {
            return None;
        }
        let is_replacing_wal = self.machine.lock().is_replacing_wal();
        if fault.is_no_space()
            && self.state == State::Starting
            && (is_replacing_wal || self.machine.lock().image.list(self.wal_dir()).is_err())
        {
            return None;
        }
        let is_disk_fault = matches!(fault, Fault::Disk { .. } | Fault::Poisoned { .. });
        if is_disk_fault && self.machine.has_hit_io_error() {
            return None;
        }
        let invariant = if self.state == State::Starting { Invariant::Recovery } else { Invariant::Fault };
        Some(Violation::new(invariant, format!("the member exited: {fault}")))
    }

    /// Checks that the on-disk state is consistent while the member is down.
    fn check_disk_state(&mut self) {
        let coverage = crate::check::replay::check_wal_covers_store(&self.machine, self.wal_dir());
        self.violation = self.violation.take().or_else(|| coverage.err());
    }

    /// Brings the member up after all faults are healed. Fails if it is not serving within the timeout.
    pub async fn recover(&mut self) -> Result<(), Violation> {
        let started = madsim::time::Instant::now();
        while !self.is_serving() && self.should_run() {
            if !self.is_up() {
                self.start();
            }
            self.wait_for_event(Duration::from_secs(1)).await;
            self.check()?;
            if started.elapsed() > READY_TIMEOUT {
                return Err(Violation::new(Invariant::Progress, format!("member not serving after {READY_TIMEOUT:?}")));
            }
        }
        Ok(())
    }

    /// Shuts the member down gracefully and waits for it to exit.
    pub async fn stop(&mut self) -> Result<(), Violation> {
        self.machine.crash(Crash::Stop);
        for _ in 0..60 {
            if !self.is_up() {
                return self.check();
            }
            self.wait_for_event(Duration::from_secs(1)).await;
        }
        Err(Violation::new(Invariant::Progress, "the member failed to shut down".to_owned()))
    }

    /// Crashes the member immediately, if it is running.
    pub async fn crash(&mut self, crash: Crash) {
        self.machine.crash(crash);
        self.wait_for_event(Duration::ZERO).await;
    }
}
