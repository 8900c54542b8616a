//! The model's state, which is a whole cluster, and its actions.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_core::ids::{MemberId, Ticket};
use detcd_core::integrity::{Barrier, PastVotes};
use detcd_core::raft::failover::Failover;
use detcd_core::raft::progress::{Progress, ProgressState, SnapshotState};
use detcd_core::raft::role::{Leader, Role};
use detcd_core::raft::{Change, Config, Effect, EntryKind, Input, LogPosition, Message, Raft, Restored, Timer};
use detcd_tests::disk::Disk;
use stateright::{Model, Property};

use super::effects::Task;
use super::invariants::{History, Invariant, payload_of};

/// No invariant is violated.
pub(crate) const INVARIANTS_HOLD: &str = "all invariants hold";
/// Two terms had leaders.
pub(crate) const LATER_LEADER: &str = "a later leader";
/// A client's entry is committed.
pub(crate) const CLIENT_ENTRY: &str = "a client's entry is committed";
/// Every change of the plan is committed.
pub(crate) const CHANGED: &str = "the membership changed as planned";
/// A snapshot was installed.
pub(crate) const INSTALLED: &str = "a snapshot is installed";
/// A transferee campaigned.
pub(crate) const TRANSFERRED: &str = "a transferee leads";

/// A member that lost its log has returned.
pub(crate) const REJOINED: &str = "a member returned after losing its log";
/// A member learned of a commit outside Raft.
pub(crate) const LEARNED: &str = "a member learned of a commit outside Raft";

/// The payload of the entry that a member without a log waits for.
const BARRIER: &[u8] = b"barrier";

const TICK: Duration = Duration::from_millis(100);

/// How often each action may occur. Other actions are bounded by the ones that cause them.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub(crate) struct Bounds {
    pub(crate) elections: u8,
    pub(crate) proposals: u8,
    pub(crate) crashes: u8,
    pub(crate) heartbeats: u8,
    pub(crate) duplicates: u8,
    pub(crate) reads: u8,
    pub(crate) quorum_checks: u8,
    pub(crate) changes: u8,
    pub(crate) transfers: u8,
    pub(crate) trims: u8,
    pub(crate) snapshot_losses: u8,
    pub(crate) refusals: u8,
    pub(crate) early_elections: u8,
    pub(crate) learned_commits: u8,
    /// At most one.
    pub(crate) log_losses: u8,
}

/// A model's initial state and bounds.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) config: Config,
    pub(crate) disks: Vec<Restored>,
    pub(crate) bounds: Bounds,
    /// Whether member 1 is already the leader of a quiescent cluster in the first state.
    pub(crate) prelude: Prelude,
    pub(crate) filter: MessageFilter,
    pub(crate) apply_mode: ApplyMode,
    /// Two members that are permanently partitioned from each other.
    pub(crate) partition: Option<(usize, usize)>,
    /// The membership changes to propose, in order.
    pub(crate) plan: Vec<Change>,
    /// An injected bug: a member that lost its log returns with any peer's state.
    pub(crate) skips_barrier: bool,
    pub(crate) applies_before_sync: bool,
}

/// What happened before the first state.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Prelude {
    /// All members have just started.
    Started,
    /// Member 1 has been elected and its first entry is committed everywhere.
    LeaderElected,
}

/// When the state machine executes its tasks.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(crate) enum ApplyMode {
    Immediate,
    /// At any later time.
    Deferred,
}

/// Which messages can be delivered. All others are lost.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(crate) enum MessageFilter {
    All,
    /// Only vote messages.
    Votes,
    /// All but empty appends, which only speed things up.
    NoEmptyAppends,
}

/// An in-flight message.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(crate) struct Packet {
    pub(super) from: MemberId,
    pub(super) to: MemberId,
    pub(super) message: Message,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct Member {
    pub(crate) raft: Raft,
    pub(crate) disk: Disk,
    failover: Failover,
    /// The state machine's pending task.
    pub(super) task: Option<Task>,
}

/// One state of the model.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) struct World {
    pub(super) members: Vec<Arc<Member>>,
    pub(super) network: BTreeSet<Arc<Packet>>,
    remaining: Bounds,
    pub(crate) history: Arc<History>,
    pub(crate) violated: Option<Invariant>,
    pub(crate) seen: Seen,
    pub(super) filter: MessageFilter,
    pub(super) apply_mode: ApplyMode,
    partition: Option<(usize, usize)>,
    lost_log: Option<LostLog>,
    pub(super) applies_before_sync: bool,
}

/// A member that is down until it has a peer's state. Its messages stay in flight.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct LostLog {
    at: usize,
    is_barrier_proposed: bool,
}

/// Events that have occurred at least once.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub(crate) struct Seen {
    pub(super) installed: bool,
    pub(super) transferred: bool,
    rejoined: bool,
    learned: bool,
}

/// One transition of the model.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub(crate) enum Action {
    /// A message arrives.
    Deliver(Arc<Packet>),
    /// A message arrives, and a duplicate stays in flight.
    Duplicate(Arc<Packet>),
    /// A member's oldest in-flight write becomes durable.
    Persist(usize),
    /// A power failure, which this many in-flight writes survive, followed by a restart.
    Crash(usize, usize),
    /// A member's election timeout expires.
    Elect(usize),
    /// A follower's reconnect to its leader is refused, although the leader may be alive.
    Refuse(usize),
    /// That follower's early pre-vote is due.
    ElectEarly(usize),
    /// A leader's heartbeat is due.
    Heartbeat(usize),
    /// A leader checks its quorum.
    CheckQuorum(usize),
    /// A client proposes to a leader.
    Propose(usize),
    /// A client reads from a leader.
    Read(usize),
    /// An operator proposes the next planned membership change.
    Change(usize),
    /// An operator requests a leadership transfer.
    Transfer(usize, MemberId),
    /// A member trims its log up to the applied index.
    Trim(usize),
    /// A snapshot transfer is reported as failed.
    LoseSnapshot(usize, MemberId),
    /// The state machine executes its pending task.
    RunTask(usize),
    /// A member stops, and loses everything but the second copy of its term and vote.
    LoseLog(usize),
    /// A leader receives the barrier of that member.
    ProposeBarrier(usize),
    /// That member returns with the state of this peer.
    RejoinFrom(usize),
    /// A member learns outside Raft that this entry is committed.
    LearnCommit(usize, LogPosition),
}

impl Cluster {
    pub(crate) fn only_votes(self) -> Self {
        Self { filter: MessageFilter::Votes, ..self }
    }

    pub(crate) fn without_empty_appends(self) -> Self {
        Self { filter: MessageFilter::NoEmptyAppends, ..self }
    }

    pub(crate) fn with_plan(self, plan: &[Change]) -> Self {
        Self { plan: plan.to_vec(), ..self }
    }

    pub(crate) fn with_partition(self, a: usize, b: usize) -> Self {
        Self { partition: Some((a, b)), ..self }
    }

    pub(crate) fn with_deferred_apply(self) -> Self {
        Self { apply_mode: ApplyMode::Deferred, ..self }
    }

    pub(crate) fn with_pre_vote(mut self) -> Self {
        self.config.pre_vote = true;
        self
    }
}

impl Model for Cluster {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let initial = &self.disks[0];
        let mut world = World {
            members: Vec::new(),
            network: BTreeSet::new(),
            remaining: self.bounds,
            history: Arc::new(History::new(initial.base, initial.configuration.clone())),
            violated: None,
            seen: Seen::default(),
            filter: self.filter,
            apply_mode: if self.prelude == Prelude::LeaderElected { ApplyMode::Immediate } else { self.apply_mode },
            partition: None,
            lost_log: None,
            applies_before_sync: self.applies_before_sync,
        };
        for (at, restored) in self.disks.iter().enumerate() {
            let config = Config { id: id_of(at), ..self.config.clone() };
            let disk = Disk::new(restored);
            let mut raft = Raft::restore(config, restored.clone()).unwrap();
            raft.apply_before_sync(self.applies_before_sync);
            world.members.push(Arc::new(Member { raft, disk, failover: Failover::new(TICK), task: None }));
        }
        for at in 0..self.disks.len() {
            world.start(at);
        }
        if self.prelude == Prelude::LeaderElected {
            world.elect(0);
        }
        (world.apply_mode, world.partition) = (self.apply_mode, self.partition);
        world.prune_messages();
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        if world.violated.is_some() {
            return;
        }
        let is_up = |at: &usize| world.lost_log.is_none_or(|lost| lost.at != *at);
        for packet in world.network.iter().filter(|packet| is_up(&index_of(packet.to))) {
            actions.push(Action::Deliver(packet.clone()));
            if 0 < world.remaining.duplicates {
                actions.push(Action::Duplicate(packet.clone()));
            }
        }
        for at in (0..world.members.len()).filter(is_up) {
            world.actions_of(at, actions);
        }
    }

    fn next_state(&self, last: &World, action: Action) -> Option<World> {
        let mut world = last.clone();
        world.execute(self, action)?;
        world.prune_messages();
        // A candidate whose vote is still being written does nothing when its timer expires.
        let idle = world.members == last.members && world.network == last.network && world.violated.is_none();
        (!idle || world.lost_log != last.lost_log).then_some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(INVARIANTS_HOLD, |_, world: &World| world.violated.is_none()),
            Property::sometimes(LATER_LEADER, |_, world: &World| 1 < world.history.leaders()),
            Property::sometimes(CLIENT_ENTRY, |_, world: &World| world.history.has_client_entry()),
            Property::sometimes(CHANGED, |model: &Self, world: &World| world.history.changes() == model.plan.len()),
            Property::sometimes(REJOINED, |_, world: &World| world.seen.rejoined),
            Property::sometimes(LEARNED, |_, world: &World| world.seen.learned),
            Property::sometimes(INSTALLED, |_, world: &World| world.seen.installed),
            Property::sometimes(TRANSFERRED, |_, world: &World| world.seen.transferred),
        ]
    }
}

impl World {
    /// `None` if the action is not possible after all.
    fn execute(&mut self, cluster: &Cluster, action: Action) -> Option<()> {
        match action {
            Action::Deliver(packet) => {
                self.network.remove(&packet);
                self.deliver(&packet);
            }
            Action::Duplicate(packet) => {
                self.remaining.duplicates -= 1;
                self.deliver(&packet);
            }
            Action::Persist(at) => {
                Arc::make_mut(&mut self.members[at]).disk.sync(1);
                self.step(at, Input::Persisted { writes: 1 });
            }
            Action::Crash(at, survive) => {
                self.remaining.crashes -= 1;
                self.crash(cluster, at, survive);
            }
            Action::Elect(at) => {
                self.remaining.elections -= 1;
                self.step(at, Input::Expired(Timer::Election));
            }
            Action::Refuse(at) => self.refuse(at)?,
            Action::ElectEarly(at) => self.elect_early(at)?,
            Action::Heartbeat(at) => {
                self.remaining.heartbeats -= 1;
                self.step(at, Input::Expired(Timer::Heartbeat));
            }
            Action::CheckQuorum(at) => {
                self.remaining.quorum_checks -= 1;
                self.step(at, Input::Expired(Timer::LeaderAlive));
            }
            Action::Propose(at) => {
                let payload = Bytes::from(vec![self.remaining.proposals]);
                self.remaining.proposals -= 1;
                self.propose(at, EntryKind::Normal, payload);
            }
            Action::Read(at) => {
                self.remaining.reads -= 1;
                // The ticket carries the index that the read must include.
                let ticket = Ticket(self.history.committed());
                self.step(at, Input::ReadAsked { ticket });
            }
            Action::Change(at) => {
                let payload = payload_of(cluster.plan[cluster.plan.len() - usize::from(self.remaining.changes)]).into();
                self.remaining.changes -= 1;
                self.propose(at, EntryKind::ConfChange, payload);
            }
            Action::Transfer(at, to) => {
                self.remaining.transfers -= 1;
                self.step(at, Input::TransferAsked { to });
            }
            Action::Trim(at) => {
                self.remaining.trims -= 1;
                let upto = self.members[at].raft.applied();
                self.step(at, Input::Trimmed { upto });
            }
            Action::LoseSnapshot(at, to) => {
                self.remaining.snapshot_losses -= 1;
                self.step(at, Input::SnapshotSent { to, is_received: false });
            }
            Action::RunTask(at) => {
                let task = Arc::make_mut(&mut self.members[at]).task.take();
                self.run_task(at, task.expect("the member has a pending task"));
            }
            Action::LoseLog(at) => self.lose_log(at),
            Action::ProposeBarrier(at) => {
                self.lost_log.as_mut()?.is_barrier_proposed = true;
                self.propose(at, EntryKind::Normal, BARRIER.into());
            }
            Action::RejoinFrom(peer) => self.rejoin(cluster, peer)?,
            Action::LearnCommit(at, position) => self.learn_commit(at, position),
        }
        Some(())
    }

    fn actions_of(&self, at: usize, actions: &mut Vec<Action>) {
        let Member { raft, disk, task, .. } = &*self.members[at];
        let unsynced = disk.unsynced();
        if task.is_some() {
            actions.push(Action::RunTask(at));
        }
        if 0 < self.remaining.trims && raft.log().base().index < raft.applied() {
            actions.push(Action::Trim(at));
        }
        if 0 < unsynced {
            actions.push(Action::Persist(at));
        }
        if 0 < self.remaining.crashes {
            actions.extend((0..=unsynced).map(|survive| Action::Crash(at, survive)));
        }
        actions.extend((0 < self.remaining.refusals).then_some(Action::Refuse(at)));
        actions.extend((0 < self.remaining.early_elections).then_some(Action::ElectEarly(at)));
        if 0 < self.remaining.learned_commits {
            actions.extend(self.history.positions().map(|position| Action::LearnCommit(at, position)));
        }
        if 0 < self.remaining.log_losses {
            actions.push(Action::LoseLog(at));
        }
        if let Some(lost) = self.lost_log {
            actions.push(Action::RejoinFrom(at));
            actions.extend((raft.is_leader() && !lost.is_barrier_proposed).then_some(Action::ProposeBarrier(at)));
        }
        if let Role::Leader(leader) = raft.role() {
            self.follower_actions(at, leader, actions);
            let candidates = [
                (self.remaining.heartbeats, Action::Heartbeat(at)),
                (self.remaining.quorum_checks, Action::CheckQuorum(at)),
                (self.remaining.proposals, Action::Propose(at)),
                (self.remaining.reads, Action::Read(at)),
                (self.remaining.changes, Action::Change(at)),
            ];
            actions.extend(candidates.into_iter().filter(|(remaining, _)| 0 < *remaining).map(|(_, action)| action));
        } else if 0 < self.remaining.elections {
            actions.push(Action::Elect(at));
        }
    }

    fn follower_actions(&self, at: usize, leader: &Leader, actions: &mut Vec<Action>) {
        for (&member, progress) in &leader.members {
            if 0 < self.remaining.transfers {
                actions.push(Action::Transfer(at, member));
            }
            if 0 < self.remaining.snapshot_losses
                && matches!(progress.flow, ProgressState::Snapshot(SnapshotState::Sent(_)))
            {
                actions.push(Action::LoseSnapshot(at, member));
            }
        }
    }

    fn refuse(&mut self, at: usize) -> Option<()> {
        let leader = self.members[at].raft.leader()?;
        self.remaining.refusals -= 1;
        self.run(at, |it, effects| it.failover.on_refused(&mut it.raft, leader, Duration::ZERO, effects));
        Some(())
    }

    fn elect_early(&mut self, at: usize) -> Option<()> {
        // A tick covers the slots of all voters.
        let now = self.members[at].failover.deadline()? + TICK;
        self.remaining.early_elections -= 1;
        self.run(at, |it, effects| it.failover.poll(&mut it.raft, now, effects));
        Some(())
    }

    fn deliver(&mut self, packet: &Packet) {
        let at = index_of(packet.to);
        if self.members[at].failover.deadline().is_some() {
            self.run(at, |it, effects| it.failover.on_message(&mut it.raft, packet.from, &packet.message, effects));
        }
        self.step(at, Input::Received { from: packet.from, message: packet.message.clone() });
    }

    fn crash(&mut self, cluster: &Cluster, at: usize, survive: usize) {
        let mut disk = self.members[at].disk.clone();
        disk.crash(survive);
        let config = Config { id: id_of(at), ..cluster.config.clone() };
        let restored = disk.restored();
        let mut raft = Raft::restore(config, restored).unwrap();
        raft.apply_before_sync(self.applies_before_sync);
        self.members[at] = Arc::new(Member { raft, disk, failover: Failover::new(TICK), task: None });
        self.start(at);
    }

    fn propose(&mut self, at: usize, kind: EntryKind, payload: Bytes) {
        self.step(at, Input::Proposed { ticket: Ticket(0), kind, payload, only_in: None });
    }

    fn learn_commit(&mut self, at: usize, position: LogPosition) {
        self.remaining.learned_commits -= 1;
        let before = self.members[at].raft.commit();
        self.run(at, |member, effects| member.raft.learn_commit(position, effects));
        self.seen.learned |= before < self.members[at].raft.commit();
    }

    fn lose_log(&mut self, at: usize) {
        self.remaining.log_losses -= 1;
        self.lost_log = Some(LostLog { at, is_barrier_proposed: false });
    }

    /// `None` if the production rule does not admit the peer's state.
    fn rejoin(&mut self, cluster: &Cluster, peer: usize) -> Option<()> {
        let at = self.lost_log.take()?.at;
        let peer = &self.members[peer].raft;
        let base = LogPosition::new(peer.applied(), peer.log().term_at(peer.applied())?);
        let applied = if cluster.skips_barrier { base.index } else { self.history.index_of(BARRIER)? };
        let past = PastVotes::Copy(self.members[at].raft.ballot());
        let hard_state = Barrier { applied, term: peer.term() }.admit(base, past)?;
        let configuration = peer.configuration().clone();
        let restored = Restored { hard_state, base, configuration, entries: Vec::new(), applied: base.index };
        Arc::make_mut(&mut self.members[at]).disk = Disk::new(&restored);
        self.seen.rejoined = true;
        self.crash(cluster, at, 0);
        Some(())
    }

    fn start(&mut self, at: usize) {
        let mut effects = Vec::new();
        Arc::make_mut(&mut self.members[at]).raft.start(&mut effects);
        self.check_invariants(at);
        self.execute_effects(at, effects);
    }

    /// Processes one input and its immediate consequences: applying a batch, expiring a leader lease, and persisting a
    /// commit-only write.
    pub(super) fn step(&mut self, at: usize, input: Input) {
        self.run(at, |member, effects| member.raft.step(input, effects));
    }

    fn run<T>(&mut self, at: usize, call: impl FnOnce(&mut Member, &mut Vec<Effect>) -> T) {
        if self.violated.is_some() {
            return;
        }
        let mut effects = Vec::new();
        let member = Arc::make_mut(&mut self.members[at]);
        if catch_unwind(AssertUnwindSafe(|| call(member, &mut effects))).is_err() {
            self.violated = Some(Invariant::NoAssertionFails);
            return;
        }
        self.check_invariants(at);
        self.execute_effects(at, effects);
    }

    /// Elects a member without any faults.
    fn elect(&mut self, at: usize) {
        self.step(at, Input::Expired(Timer::Election));
        loop {
            let busy = (0..self.members.len()).find(|&at| 0 < self.members[at].disk.unsynced());
            if let Some(at) = busy {
                Arc::make_mut(&mut self.members[at]).disk.sync(1);
                self.step(at, Input::Persisted { writes: 1 });
            } else if let Some(packet) = self.network.pop_first() {
                self.deliver(&packet);
            } else {
                break;
            }
        }
        assert!(self.members[at].raft.is_leader());
    }

    /// Drops messages that can no longer have any effect: the durable term never decreases, and a role that ended in a
    /// term does not return in that term.
    fn prune_messages(&mut self) {
        let (members, filter, partition) = (&self.members, self.filter, self.partition);
        self.network.retain(|packet| {
            let endpoints = (index_of(packet.from), index_of(packet.to));
            if partition.is_some_and(|(a, b)| endpoints == (a, b) || endpoints == (b, a)) {
                return false;
            }
            let Member { raft, disk, .. } = &*members[index_of(packet.to)];
            let message = &packet.message;
            let Some(term) = message.term() else { return true };
            let awaited = match (raft.role(), message) {
                (_, Message::Append { entries, .. }) => filter != MessageFilter::NoEmptyAppends || !entries.is_empty(),
                (Role::Candidate(_), Message::VoteGranted { .. } | Message::VoteRefused { .. }) => true,
                (Role::PreCandidate(_), Message::PreVoteGranted { .. } | Message::PreVoteRefused { .. }) => true,
                (Role::Leader(leader), Message::AppendAccepted { index, .. }) => {
                    let is_progress = |progress: &Progress| {
                        progress.matched < *index || matches!(progress.flow, ProgressState::Probe(_))
                    };
                    leader.members.get(&packet.from).is_some_and(is_progress)
                }
                (Role::Leader(_), Message::VoteGranted { .. } | Message::VoteRefused { .. }) => false,
                (Role::Leader(_), _) => true,
                (_, _) => !message.is_answer(),
            };
            let is_vote =
                matches!(message, Message::VoteRequest { .. }) || matches!(message, Message::VoteGranted { .. });
            let is_stale = term < disk.term() && !message.is_from_leader();
            !is_stale && (awaited || disk.term() < term) && (filter != MessageFilter::Votes || is_vote)
        });
    }
}

pub(crate) fn id_of(at: usize) -> MemberId {
    MemberId(at as u64 + 1)
}

pub(super) fn index_of(id: MemberId) -> usize {
    usize::try_from(id.0 - 1).expect("the member index fits in usize")
}
