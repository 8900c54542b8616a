//! A simulated operator that changes the membership through the client API during the workload.
//!
//! It adds voters and learners, promotes and removes members, and replaces members whose machines are lost. A response
//! may be lost, so the operator reads the result of a request from the members' own membership tables.
//!
//! At most one machine is lost at a time, and until its member is removed, that removal is the only request. A quorum
//! of every configuration that can result therefore still has its disks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::membership::Membership;
use detcd_io::boot::identity::ClusterId;
use detcd_io::boot::options::RunningCluster;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use madsim::task::JoinHandle;
use madsim::time::Instant;
use tokio::sync::mpsc;
use tonic::Status;

use super::store_faults::is_needed_for_repair;
use crate::clients::context::ClientContext;
use crate::clients::link::Link;
use crate::machine::Machine;
use crate::member::net::{Net, initial_member_ids};
use crate::member::node_config::peer_url;
use crate::member::operator_commands::OperatorAction;
use crate::member::world::World;
use crate::random::{chance, pick, rng_for};
use crate::record::Trace;
use crate::scenario::cluster::MembershipChanges;

/// Timeout of one membership request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request without a response may still take effect. Longer than any message is in flight.
const INDETERMINATE_PERIOD: Duration = Duration::from_secs(20);
/// After healing: how often the membership tables are polled, and how long they must remain stable.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const STABLE_PERIOD: Duration = Duration::from_secs(5);

/// The operator's view of a slot.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum SlotState {
    /// No cluster member uses the slot.
    Vacant,
    Occupied(MemberId),
    /// This member's machine was lost.
    Lost(MemberId),
}

/// An action that the operator can take.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Action {
    AddVoter,
    AddLearner,
    Promote,
    Remove,
    RemoveLeader,
    LoseMachine,
    Update,
}

/// Changes the membership, and starts the members that join.
pub(crate) struct Operator {
    link: Link,
    net: Net,
    slots: Vec<SlotState>,
    orders: Vec<mpsc::UnboundedSender<OperatorAction>>,
    machines: Vec<Machine>,
    initial_members: Vec<MemberId>,
    /// Members that are known to have been removed.
    removed: BTreeSet<MemberId>,
    changes: MembershipChanges,
    /// Until this time, a request without a response may still take effect.
    indeterminate_until: Instant,
    rng: Entropy,
    trace: Trace,
}

type RequestResult = Result<(), Status>;

impl Operator {
    /// Creates the operator of a run. `worlds` has one element per slot.
    pub(crate) fn new(context: &ClientContext, net: Net, worlds: &[World]) -> Self {
        let options = &context.options;
        let initial_members = initial_member_ids(options.cluster.members);
        let initial_state =
            |slot: usize| initial_members.get(slot).map_or(SlotState::Vacant, |id| SlotState::Occupied(*id));
        Self {
            slots: (0..net.slot_count()).map(initial_state).collect(),
            link: context.link(),
            net,
            orders: worlds.iter().map(World::command_sender).collect(),
            machines: worlds.iter().map(|world| world.machine().clone()).collect(),
            initial_members,
            removed: BTreeSet::new(),
            changes: options.cluster.membership_changes,
            indeterminate_until: Instant::now(),
            rng: rng_for(options.seed, "oper"),
            trace: context.trace.clone(),
        }
    }

    /// Changes the membership until all faults are healed, then waits for it to stabilize and sets `is_settled`.
    pub(crate) async fn run(mut self, is_healed: Arc<AtomicBool>, is_settled: Arc<AtomicBool>) {
        let interval_millis = self.changes.change_millis;
        while interval_millis > 0 && !is_healed.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(self.rng.draw(1, 2 * interval_millis))).await;
            self.reconcile();
            match self.lost_member() {
                Some(id) => self.remove(id).await,
                None => self.random_action().await,
            }
        }
        let mut stable_since = Instant::now();
        while interval_millis > 0 && stable_since.elapsed() < STABLE_PERIOD {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_stable = self.reconcile();
            if let Some(id) = self.lost_member() {
                self.remove(id).await;
            }
            if !is_stable || self.lost_member().is_some() {
                stable_since = Instant::now();
            }
        }
        is_settled.store(true, Ordering::Relaxed);
    }

    /// Performs the actions in order, retrying each until the membership tables reflect it: add a learner, promote it,
    /// and remove `departing`.
    pub(super) async fn run_script(mut self, actions: [Action; 3], departing: MemberId) {
        for action in actions {
            while !self.is_done(action, departing) {
                if let Some(via_slot) = self.pick_running_slot() {
                    let learner = self
                        .memberships()
                        .iter()
                        .find_map(|(_, membership)| Some(membership.iter().find(|member| member.is_learner)?.id));
                    let id = if action == Action::Promote { learner.unwrap_or(departing) } else { departing };
                    let request = self.spawn_request(via_slot, action, id, peer_url(self.initial_members.len()));
                    self.await_response(action, id, request).await;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                self.reconcile();
            }
        }
    }

    /// Whether all running members have applied the action.
    fn is_done(&self, action: Action, departing: MemberId) -> bool {
        let memberships = self.memberships();
        let has_learner = |membership: &Membership| membership.iter().any(|member| member.is_learner);
        !memberships.is_empty()
            && memberships.iter().all(|(_, membership)| match action {
                Action::Promote => !has_learner(membership) && membership.iter().count() > self.initial_members.len(),
                Action::Remove => membership.removed().any(|id| id == departing),
                _ => membership.iter().count() > self.initial_members.len(),
            })
    }

    fn lost_member(&self) -> Option<MemberId> {
        self.slots.iter().find_map(|state| if let SlotState::Lost(id) = state { Some(*id) } else { None })
    }

    /// Returns the cluster ID and membership table of every running member.
    fn memberships(&self) -> Vec<(ClusterId, Arc<Membership>)> {
        let servers = (0..self.slots.len()).filter_map(|slot| self.net.server_at(slot));
        servers.map(|(member, _)| (ClusterId(member.identity().cluster), member.store().membership())).collect()
    }

    /// Updates the slots from the membership tables and starts newly added members. Returns true if nothing changed.
    fn reconcile(&mut self) -> bool {
        let memberships = self.memberships();
        let mut is_stable = true;
        self.removed.extend(memberships.iter().flat_map(|(_, membership)| membership.removed()));
        for slot in 0..self.slots.len() {
            if let SlotState::Occupied(id) | SlotState::Lost(id) = self.slots[slot]
                && self.removed.contains(&id)
            {
                self.slots[slot] = SlotState::Vacant;
                is_stable = false;
            }
            if self.slots[slot] != SlotState::Vacant {
                continue;
            }
            let url = peer_url(slot);
            let added = memberships.iter().find_map(|(cluster, membership)| {
                let mut present = membership.iter().filter(|member| !self.removed.contains(&member.id));
                let id = present.find(|member| member.peer_urls.contains(&url))?.id;
                Some((id, RunningCluster { cluster: *cluster, members: membership.iter().cloned().collect() }))
            });
            if let Some((id, running_cluster)) = added {
                self.trace.log(|| format!("operator: {id} joins at {slot}"));
                self.slots[slot] = SlotState::Occupied(id);
                let _ = self.orders[slot].send(OperatorAction::Join(running_cluster));
                is_stable = false;
            }
        }
        is_stable
    }

    /// Picks the slot of a random running member.
    fn pick_running_slot(&mut self) -> Option<usize> {
        let running: Vec<usize> = (0..self.slots.len()).filter(|slot| self.net.server_at(*slot).is_some()).collect();
        (!running.is_empty()).then(|| pick(&mut self.rng, &running))
    }

    async fn random_action(&mut self) {
        use Action::{AddLearner, AddVoter, LoseMachine, Promote, Remove, RemoveLeader, Update};
        let Some(via_slot) = self.pick_running_slot() else { return };
        let Some((member, _)) = self.net.server_at(via_slot) else { return };
        let membership = member.store().membership();
        let present = membership.iter().filter(|member| !self.removed.contains(&member.id));
        let (voters, learners): (Vec<_>, Vec<_>) = present.partition(|member| !member.is_learner);
        if voters.is_empty() {
            // The member is still joining and has not learned the membership yet.
            return;
        }
        let vacant = (0..self.slots.len()).find(|slot| self.slots[*slot] == SlotState::Vacant);
        let actions = [AddVoter, AddLearner, Promote, Promote, Remove, RemoveLeader, LoseMachine, Update];
        // Send two changes concurrently. The leader must serialize them.
        if chance(&mut self.rng, self.changes.concurrent) {
            let id = voters[0].id;
            drop(self.spawn_request(via_slot, Update, id, voters[0].peer_urls[0].clone()));
        }
        let action = pick(&mut self.rng, &actions);
        // An indeterminate request may have removed one more voter than this table shows.
        let maybe_removed = usize::from(Instant::now() < self.indeterminate_until);
        let may_remove = voters.len() > self.changes.voters_min + maybe_removed;
        let random_voter = voters[self.rng.draw(0, voters.len() as u64 - 1) as usize];
        let (id, url) = match (action, vacant) {
            (AddVoter | AddLearner, Some(slot)) => (MemberId(0), peer_url(slot)),
            (Promote, _) if !learners.is_empty() => (learners[0].id, String::new()),
            (Remove, _) if may_remove => (random_voter.id, String::new()),
            (RemoveLeader, _) if may_remove => {
                (member.driver().state().leader().unwrap_or(random_voter.id), String::new())
            }
            (LoseMachine, _) if voters.len() > 2 && self.tolerates_loss_of(random_voter.id, &voters) => {
                return self.lose_machine(random_voter.id, &membership, member.identity().cluster);
            }
            // Prefer a learner, where a bug would be most visible: an update must not make it a voter.
            (Update, _) => {
                let updated = learners.first().unwrap_or(&random_voter);
                (updated.id, updated.peer_urls[0].clone())
            }
            _ => return,
        };
        let request = self.spawn_request(via_slot, action, id, url);
        self.await_response(action, id, request).await;
    }

    /// Sends a request to the member in a slot, or to another member if that one is down.
    fn spawn_request(
        &self,
        slot: usize,
        action: Action,
        MemberId(id): MemberId,
        url: String,
    ) -> JoinHandle<RequestResult> {
        let link = self.link.clone();
        link.select_member(slot);
        tokio::spawn(async move {
            let peer_ur_ls = vec![url];
            let is_learner = action == Action::AddLearner;
            match action {
                Action::AddVoter | Action::AddLearner => {
                    link.member_add(&pb::MemberAddRequest { peer_ur_ls, is_learner }).await.map(drop)
                }
                Action::Promote => link.member_promote(&pb::MemberPromoteRequest { id }).await.map(drop),
                Action::Remove | Action::RemoveLeader => {
                    link.member_remove(&pb::MemberRemoveRequest { id }).await.map(drop)
                }
                Action::Update => link.member_update(&pb::MemberUpdateRequest { id, peer_ur_ls }).await.map(drop),
                Action::LoseMachine => Ok(()),
            }
        })
    }

    async fn await_response(&mut self, action: Action, id: MemberId, request: JoinHandle<RequestResult>) {
        let result = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
        // The target member may have died. Discard the `JoinError`, because it contains a task ID that does not depend
        // on the seed.
        let result = result.map(Result::ok).ok().flatten();
        self.trace.log(|| format!("operator: {action:?} {id}: {result:?}"));
        match (action, result) {
            (Action::Remove | Action::RemoveLeader, Some(Ok(()))) => drop(self.removed.insert(id)),
            (_, Some(Ok(()))) => {}
            (_, Some(Err(_)) | None) => self.indeterminate_until = Instant::now() + INDETERMINATE_PERIOD,
        }
    }

    async fn remove(&mut self, id: MemberId) {
        let Some(via_slot) = self.pick_running_slot() else { return };
        let request = self.spawn_request(via_slot, Action::Remove, id, String::new());
        self.await_response(Action::Remove, id, request).await;
    }

    /// Whether all other voters are running and agree on the set of voters. As in etcd, a configuration change takes
    /// effect when it is applied. A removed member still counts toward the quorum of members that have not applied its
    /// removal, so losing another machine before then would be a second failure.
    fn tolerates_loss_of(&self, id: MemberId, voters: &[&detcd_core::membership::Member]) -> bool {
        let mut others = voters.iter().map(|voter| voter.id).filter(|other| *other != id);
        let has_same_voters = |other: MemberId| {
            let slot = self.slots.iter().position(|state| *state == SlotState::Occupied(other))?;
            let (member, _) = self.net.server_at(slot)?;
            let membership = member.store().membership();
            let known_voters = membership.iter().filter(|member| !member.is_learner).map(|member| member.id);
            Some(known_voters.eq(voters.iter().map(|voter| voter.id)))
        };
        others.all(|other| has_same_voters(other) == Some(true))
    }

    /// Destroys a member's machine, unless an earlier request may still take effect, or a repair needs its store.
    fn lose_machine(&mut self, id: MemberId, membership: &Membership, cluster: u64) {
        let Some(slot) = self.slots.iter().position(|state| *state == SlotState::Occupied(id)) else { return };
        if Instant::now() < self.indeterminate_until || is_needed_for_repair(&self.machines, slot) {
            return;
        }
        self.trace.log(|| format!("operator: {id} at {slot} is lost"));
        self.slots[slot] = SlotState::Lost(id);
        let is_initial_member = self.initial_members.get(slot) == Some(&id);
        let has_published = membership.get(id).is_some_and(|member| !member.client_urls.is_empty());
        let running_cluster =
            RunningCluster { cluster: ClusterId(cluster), members: membership.iter().cloned().collect() };
        let _ = self.orders[slot]
            .send(OperatorAction::Wipe((is_initial_member && has_published).then_some(running_cluster)));
    }
}
