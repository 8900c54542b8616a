//! Supervises one member on a simulated machine: starts it, observes how it exits and restarts it.
//!
//! A run has two phases. In the first, the configured faults are injected while clients work. In the second, all faults
//! are healed and the workload continues; after a fixed point every operation must get a response (the progress
//! invariant). Finally the member shuts down gracefully, so that all applied state is committed to the store.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::raft;
use detcd_io::boot::execute::{BootError, Start};
use detcd_io::boot::machine::Machine as Hardware;
use detcd_io::boot::refusal::StartRefusal;
use detcd_io::clock::wall_millis;
use detcd_io::entropy::Entropy;
use detcd_io::fault::Fault;
use detcd_io::wal::WalError;
use detcd_server::compose::lease_rules;
use detcd_server::config::{self, Config};
use madsim::runtime::{Handle, NodeHandle};
use tokio::sync::mpsc;

use crate::check::consensus::Ledger;
use crate::check::{Promise, Violation};
use crate::clients::link::Endpoints;
use crate::cluster::node_config::{NodeConfig, ip};
use crate::gauges::{Fullest, Gauges};
use crate::leases::LeaseRecorder;
use crate::life::{Given, News, Running, live};
use crate::machine::{Crash, Machine};
use crate::mutants::Mutant;
use crate::options::{MemberOptions, Options, chance, dice_of};
use crate::orders::{Order, Standing};
use crate::timeline::{Stage, TraceEvent};

pub const DATA_DIR: &str = "/data";
/// The file that backs the store's tables.
pub const STORE_FILE: &str = "/data/member/lmdb/data.mdb";
/// The WAL directory when it is outside the data directory.
const LOG_APART: &str = "/log/wal";
const CLIENT_PORT: u16 = 2379;
/// Minimum lease TTL in seconds: 15 heartbeat intervals, rounded up.
pub const LEASE_TTL_MIN: i64 = 2;
/// Lease checkpoint interval in milliseconds. Short enough for checkpoints to occur in a one-minute run.
pub const CHECKPOINT_MILLIS: u64 = 3_000;
/// Probability, per mille, that a removed member is restarted.
const AGAIN: u64 = 300;
/// Maximum time from start until a member serves requests, in the absence of faults.
const READY_PATIENCE: Duration = Duration::from_secs(20);

/// Returns the client address of the member with this index. A single member has index 0.
#[must_use]
pub fn address(place: usize) -> SocketAddr {
    SocketAddr::new(ip(place), CLIENT_PORT)
}

/// Builds the configuration of a single member, using the binary's flag parser.
#[must_use]
pub fn configure(options: &MemberOptions) -> Config {
    configure_as(options, &["--name=sim".to_owned()])
}

/// Builds the configuration of the member that the `who` flags identify.
pub(crate) fn configure_as(options: &MemberOptions, who: &[String]) -> Config {
    let mut words: Vec<String> = [
        format!("--data-dir={DATA_DIR}"),
        format!("--snapshot-count={}", options.snapshot_entries),
        format!("--snapshot-catchup-entries={}", options.catch_up_entries),
        format!("--max-wals={}", options.wals_max),
        format!("--compaction-batch-limit={}", options.steps.sweep_rows),
        format!("--backend-batch-interval={}ms", options.batch.millis),
        format!("--backend-batch-limit={}", options.batch.operations),
        format!("--election-timeout={}", options.election_millis),
        // The minimum cost. Slow hashing would only waste time in the simulator.
        "--bcrypt-cost=4".to_owned(),
    ]
    .into();
    words.extend_from_slice(who);
    if options.quota_bytes > 0 {
        words.push(format!("--quota-backend-bytes={}", options.quota_bytes));
    }
    if options.retention_seconds > 0 {
        words.push(format!("--auto-compaction-retention={}s", options.retention_seconds));
    }
    if options.log_apart {
        words.push(format!("--wal-dir={LOG_APART}"));
    }
    let outcome = config::read(&words, &[], |_| Err(std::io::ErrorKind::NotFound.into()));
    match outcome.result {
        Ok(config::Request::Start(mut config)) => {
            config.store.copy_chunk = options.steps.copy;
            config.store.apply_turn.keys = options.steps.apply_keys;
            *config
        }
        other => panic!("these flags are lawful: {other:?}"),
    }
}

/// Applies the options that have no corresponding flag.
///
/// The member's clock may drift, which makes its heartbeat interval, and every timeout derived from it, shorter or
/// longer than those of other members.
pub(crate) fn limited(mut config: Config, options: &Options, place: usize) -> Config {
    let load = &options.watch;
    config.watch.limits = load.limits;
    config.limits.memory = options.memory_shares();
    config.store.overlay_max = options.member.overlay_max;
    let drift = options.cluster.clocks.drift;
    if drift > 0 {
        let mut dice = dice_of(options.seed ^ place as u64, "drift\0");
        let micros = config.raft.heartbeat.as_micros() as u64;
        config.raft.heartbeat = Duration::from_micros(micros * dice.draw(1_000 - drift, 1_000 + drift) / 1_000);
    }
    config.watch.progress_interval = Duration::from_millis(load.progress_millis);
    if let Some(users) = options.users() {
        config.auth.token_ttl = Duration::from_secs(users.token_seconds);
    }
    config
}

/// A member that fails to start on a corrupt WAL must name the WAL in its error.
fn judge_refusal(error: &BootError) -> Option<Violation> {
    let text = error.to_string();
    let names_log = matches!(error, BootError::Malformed(_)) || text.contains(".wal") || text.contains("/wal");
    let what = || format!("on a log that has rotted the member says: {text}");
    (!names_log).then(|| Violation::new(Promise::Recovery, what()))
}

fn founded_again() -> Violation {
    let what = "a member that lost its disk serves again under its old name".to_owned();
    Violation::new(Promise::Recovery, what)
}

/// A member, its machine and the supervisor state that manages it.
pub struct World {
    pub(crate) machine: Machine,
    pub(crate) config: Config,
    pub(crate) options: Options,
    pub(crate) given: Given,
    node: NodeHandle,
    dice: Entropy,
    talk: Talk,
    state: State,
    pub(crate) standing: Standing,
    /// Records lease operations and the member's state changes that affect leases.
    pub leases: LeaseRecorder,
    /// The first violation observed during the run.
    violation: Option<Violation>,
}

/// The supervisor's input channels.
struct Talk {
    /// Events from the member process.
    news: mpsc::UnboundedReceiver<News>,
    tell: mpsc::UnboundedSender<News>,
    /// Commands from the operator.
    orders: mpsc::UnboundedReceiver<Order>,
    operator: mpsc::UnboundedSender<Order>,
}

/// The reason that the supervisor woke up.
enum Woken {
    Crashed,
    News(News),
    Order(Order),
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
        Self::seated(options, machine, mutant, None)
    }

    /// Creates the world of a cluster member, or of a single member if `seat` is `None`.
    #[must_use]
    pub fn seated(options: &Options, machine: Machine, mutant: Option<Mutant>, seat: Option<NodeConfig>) -> Self {
        let (tell, news) = mpsc::unbounded_channel();
        let (operator, orders) = mpsc::unbounded_channel();
        let is_idle = seat.as_ref().is_some_and(|seat| seat.founders <= seat.place);
        let gauges = Gauges::new(machine.look().recorder.clone());
        let (node, config, salt) = match &seat {
            None => (("member".to_owned(), ip(0)), configure(&options.member), 0),
            Some(seat) => ((seat.name(), seat.ip()), configure_as(&options.member, &seat.words()), seat.place as u64),
        };
        let (name, ip) = node;
        Self {
            machine,
            config: limited(config, options, usize::try_from(salt).expect("a cluster is small")),
            options: options.clone(),
            given: Given { mutant, kind: options.kind, ways: Endpoints::default(), gauges, seat },
            node: Handle::current().create_node().name(name).ip(ip).build(),
            dice: dice_of(options.seed ^ salt << 40, "world"),
            talk: Talk { news, tell, orders, operator },
            state: State::Down,
            standing: if is_idle { Standing::Idle } else { Standing::Wanted },
            leases: LeaseRecorder::default(),
            violation: None,
        }
    }

    /// Reports the first violation observed so far.
    ///
    /// # Errors
    /// Returns the violation, if there is one.
    pub fn check(&self) -> Result<(), Violation> {
        // Consensus violations take precedence, since they may cause the others.
        let agreed = self.given.seat.as_ref().map_or(Ok(()), NodeConfig::check);
        agreed.and_then(|()| self.violation.clone().map_or(Ok(()), Err))
    }

    /// The endpoints through which clients reach the member.
    #[must_use]
    pub const fn ways(&self) -> &Endpoints {
        &self.given.ways
    }

    /// High-water marks of the member's bounded resources.
    #[must_use]
    pub fn fullest(&self) -> Fullest {
        let rows_at_once = self.machine.look().counts.rows_at_once;
        Fullest { rows_at_once, ..self.given.gauges.fullest() }
    }

    #[must_use]
    pub const fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Whether the member is the leader. Always true for a single member.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.given.seat.as_ref().is_none_or(|seat| seat.ledger.leads(seat.place))
    }

    fn film(&self, stage: Stage) {
        self.machine.look().trace.show(|| TraceEvent::Stage(stage));
    }

    /// Whether the member is serving and not shutting down.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.state == State::Serving && !self.machine.is_ending()
    }

    /// Returns a sender for operator commands.
    pub(crate) fn operator(&self) -> mpsc::UnboundedSender<Order> {
        self.talk.operator.clone()
    }

    #[must_use]
    pub fn log_dir(&self) -> &Path {
        &self.config.data.places.wal_dir
    }

    /// The cluster-wide consensus record, or `None` for a single member.
    #[must_use]
    pub fn ledger(&self) -> Option<&Ledger> {
        self.given.seat.as_ref().map(|seat| &seat.ledger)
    }

    /// The member's index in the cluster, or `None` for a single member.
    #[must_use]
    pub fn place(&self) -> Option<usize> {
        self.given.seat.as_ref().map(|seat| seat.place)
    }

    #[must_use]
    pub fn is_wanted(&self) -> bool {
        self.standing != Standing::Idle
    }

    /// Whether the member was started and has not exited.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.state != State::Down
    }

    /// Suspends the member's process. Time continues to pass.
    pub fn pause(&self) {
        self.machine.look().trace.line(|| "pause".to_owned());
        self.film(Stage::Paused);
        Handle::current().pause(self.node.id());
        if let Some(seat) = &self.given.seat {
            seat.net.pause(seat.place);
        }
    }

    /// Resumes a paused member.
    pub fn resume(&self) {
        self.machine.look().trace.line(|| "resume".to_owned());
        self.film(Stage::Resumed);
        Handle::current().resume(self.node.id());
        if let Some(seat) = &self.given.seat {
            seat.net.resume(seat.place);
        }
    }

    /// Starts the member.
    pub fn start(&mut self) {
        assert!(self.state == State::Down, "one life at a time");
        // Discard stale events from the previous incarnation.
        while self.talk.news.try_recv().is_ok() {}
        Handle::current().restart(self.node.id());
        self.node = Handle::current().get_node(self.node.id()).expect("the node was made");
        let life = self.machine.begin_life(self.node.id());
        self.machine.look().recorder.begin_life();
        self.machine.look().trace.line(|| "start".to_owned());
        self.film(Stage::Starting);
        let settings = self.settings();
        let (config, tell, seed) = (self.config.clone(), self.talk.tell.clone(), self.dice.draw(0, u64::MAX));
        let (given, node) = (self.given.clone(), self.node.clone());
        let wall_millis = self.wall_millis();
        self.node.spawn(async move {
            let running = Running { seed, wall_millis, given, node, tell: tell.clone() };
            let news = live(life, settings, config, running).await;
            let _ = tell.send(news);
        });
        self.state = State::Starting;
    }

    /// The wall clock time at startup. The clock may have jumped in either direction.
    fn wall_millis(&mut self) -> u64 {
        match self.options.cluster.clocks.jump_millis {
            0 => wall_millis(),
            jump => (wall_millis() + self.dice.draw(0, 2 * jump)).saturating_sub(jump),
        }
    }

    fn settings(&self) -> Start {
        let ticks = u32::try_from(self.config.raft.election_ticks).expect("a run is short");
        let election = raft::Delay::between(ticks, ticks * 2 - 1);
        let raft = raft::Config { election, pre_vote: self.config.raft.pre_vote, ..raft::Config::new(MemberId(0)) };
        let mut leases = lease_rules(&self.config);
        assert!(leases.ttl_min == LEASE_TTL_MIN, "the oracles know the rule");
        leases.pace.checkpoint_interval = CHECKPOINT_MILLIS;
        let start = Start {
            places: self.config.data.places.clone(),
            asked: self.config.asked.clone(),
            machine: Hardware { arch: "amd64".to_owned(), unsupported_arch: None, fd_limit: 65_536 },
            segment_bytes: self.options.member.segment_bytes,
            raft,
            leases,
            gathered_rows_max: self.options.member.steps.gathered_rows,
        };
        crate::mutants::infect(start, self.given.mutant)
    }

    /// Waits up to `patience` for a crash, a member event or an operator command, and handles it.
    pub async fn watch(&mut self, patience: Duration) {
        let waited = tokio::time::timeout(patience, async {
            tokio::select! {
                biased;
                () = self.machine.crashed() => Woken::Crashed,
                Some(news) = self.talk.news.recv() => Woken::News(news),
                Some(order) = self.talk.orders.recv() => Woken::Order(order),
            }
        });
        match waited.await {
            Err(_) => {}
            Ok(Woken::Crashed) => self.on_crashed(),
            Ok(Woken::News(news)) => self.on_news(news),
            Ok(Woken::Order(order)) => self.carry_out(order).await,
        }
    }

    /// Marks the member as down, reverts injected corruption and checks that its on-disk state is consistent.
    pub(crate) fn on_crashed(&mut self) {
        self.on_down();
        self.machine.look().mend();
        self.after_crash();
    }

    fn on_news(&mut self, news: News) {
        if self.state == State::Down {
            // The event was sent before a crash and received after it.
            return;
        }
        self.machine.look().trace.line(|| format!("news: {news:?}"));
        let violation = match news {
            News::Ready if self.standing == Standing::OnTrial => Some(founded_again()),
            News::Ready => {
                self.state = State::Serving;
                self.film(Stage::Serving);
                if self.given.seat.is_none() {
                    self.leases.up();
                }
                return;
            }
            News::Stopped => None,
            // The store reports the removal before the WAL is read, so this also happens with a corrupt WAL.
            News::Removed
            | News::Refused(BootError::Refused(StartRefusal::Removed))
            | News::Rotten(BootError::Refused(StartRefusal::Removed)) => self.on_removed(),
            News::Refused(BootError::Refused(StartRefusal::AlreadyBootstrapped { .. }))
                if self.standing == Standing::OnTrial =>
            {
                self.standing = Standing::Idle;
                None
            }
            News::Refused(BootError::Fault(fault) | BootError::Wal(WalError::Fault(fault))) | News::Faulted(fault) => {
                self.judge_fault(&fault)
            }
            News::Rotten(
                BootError::Fault(fault @ Fault::Disk { .. })
                | BootError::Wal(WalError::Fault(fault @ Fault::Disk { .. })),
            ) => self.judge_fault(&fault),
            News::Inconsistent(why) => Some(Violation::new(Promise::Corruption, why.to_string())),
            News::Rotten(error) => judge_refusal(&error),
            News::Refused(error) => {
                Some(Violation::new(Promise::Recovery, format!("the member does not start: {error}")))
            }
        };
        self.on_down();
        self.machine.end_process();
        // Kill the member's remaining tasks.
        Handle::current().kill(self.node.id());
        self.violation = self.violation.take().or(violation);
        self.after_crash();
    }

    /// Records that the process has exited and disconnects it.
    fn on_down(&mut self) {
        self.state = State::Down;
        self.film(Stage::Down);
        self.given.ways.door.close();
        match &self.given.seat {
            None => self.leases.down(),
            Some(seat) => seat.leave(),
        }
    }

    /// Handles a member that exited because it was permanently removed. Some such members are restarted, and must
    /// report the removal again.
    fn on_removed(&mut self) -> Option<Violation> {
        let Some(seat) = self.given.seat.as_ref() else {
            let what = "a member that is alone ends as one that was removed".to_owned();
            return Some(Violation::new(Promise::Recovery, what));
        };
        if !seat.ledger.has_removed(seat.net.id_at(seat.place)) {
            let what = "a member that nobody removed ends as one that was".to_owned();
            return Some(Violation::new(Promise::Consensus, what));
        }
        if !chance(&mut self.dice, AGAIN) {
            self.standing = Standing::Idle;
        }
        None
    }

    /// A member may exit with a disk fault only if the disk failed during this incarnation. A full disk does not count
    /// as a failure; it may only prevent the creation of a new member's WAL.
    fn judge_fault(&self, fault: &Fault) -> Option<Violation> {
        if fault.is_no_room()
            && self.state == State::Starting
            && self.machine.look().image.list(self.log_dir()).is_err()
        {
            return None;
        }
        let is_disk = matches!(fault, Fault::Disk { .. } | Fault::AfterFault { .. });
        if is_disk && self.machine.has_excuse() {
            return None;
        }
        let promise = if self.state == State::Starting { Promise::Recovery } else { Promise::Fault };
        Some(Violation::new(promise, format!("the member ended: {fault}")))
    }

    /// Checks that the on-disk state is consistent while the member is down.
    fn after_crash(&mut self) {
        let covers = crate::check::replay::covers(&self.machine, self.log_dir());
        self.violation = self.violation.take().or_else(|| covers.err());
    }

    /// Brings the member up after all faults are healed. Fails if it is not serving within the timeout.
    pub async fn recover(&mut self) -> Result<(), Violation> {
        let begin = madsim::time::Instant::now();
        while !self.is_serving() && self.is_wanted() {
            if !self.is_up() {
                self.start();
            }
            self.watch(Duration::from_secs(1)).await;
            self.check()?;
            if begin.elapsed() > READY_PATIENCE {
                return Err(Violation::new(Promise::Progress, format!("no member serves after {READY_PATIENCE:?}")));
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
            self.watch(Duration::from_secs(1)).await;
        }
        Err(Violation::new(Promise::Progress, "the member does not stop".to_owned()))
    }

    /// Crashes the member immediately, if it is running.
    pub async fn crash(&mut self, crash: Crash) {
        self.machine.crash(crash);
        self.watch(Duration::ZERO).await;
    }
}
