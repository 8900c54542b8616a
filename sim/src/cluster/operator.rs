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

use super::net::{Net, founding_ids};
use super::node_config::peer_url;
use super::options::Operations;
use crate::clients::context::ClientContext;
use crate::clients::link::Link;
use crate::options::{chance, dice_of, pick};
use crate::orders::Order;
use crate::record::Trace;

/// Timeout of one membership request.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a request without a response may still take effect. Longer than any message is in flight.
const DOUBT: Duration = Duration::from_secs(20);
/// After healing: how often the membership tables are polled, and how long they must remain stable.
const LOOK: Duration = Duration::from_millis(300);
const IN_ORDER: Duration = Duration::from_secs(5);

/// The operator's view of a slot.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Berth {
    /// No cluster member uses the slot.
    Vacant,
    Holds(MemberId),
    /// This member's machine was lost.
    Lost(MemberId),
}

/// An action that the operator can take.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Deed {
    AddVoter,
    AddLearner,
    Promote,
    Remove,
    RemoveLeader,
    Lose,
    Update,
}

/// Changes the membership, and starts the members that join.
pub(crate) struct Operator {
    link: Link,
    net: Net,
    berths: Vec<Berth>,
    orders: Vec<mpsc::UnboundedSender<Order>>,
    founders: Vec<MemberId>,
    /// Members that are known to have been removed.
    removed: BTreeSet<MemberId>,
    operations: Operations,
    /// Until this time, a request without a response may still take effect.
    doubt: Instant,
    dice: Entropy,
    trace: Trace,
}

type Answered = Result<(), Status>;

impl Operator {
    /// Creates the operator of a run. `orders` has one channel per slot, to the task that supervises that slot's
    /// member.
    pub(crate) fn new(context: &ClientContext, net: Net, orders: Vec<mpsc::UnboundedSender<Order>>) -> Self {
        let options = &context.options;
        let founders = founding_ids(options.cluster.members);
        let holds = |place: usize| founders.get(place).map_or(Berth::Vacant, |id| Berth::Holds(*id));
        Self {
            berths: (0..net.places()).map(holds).collect(),
            link: context.link(),
            net,
            orders,
            founders,
            removed: BTreeSet::new(),
            operations: options.cluster.operations,
            doubt: Instant::now(),
            dice: dice_of(options.seed, "oper"),
            trace: context.trace.clone(),
        }
    }

    /// Changes the membership until all faults are healed, then waits for it to stabilize and sets `is_settled`.
    pub(crate) async fn run(mut self, is_healed: Arc<AtomicBool>, is_settled: Arc<AtomicBool>) {
        let millis = self.operations.change_millis;
        while millis > 0 && !is_healed.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(self.dice.draw(1, 2 * millis))).await;
            self.look_around();
            match self.lost() {
                Some(id) => self.remove(id).await,
                None => self.act().await,
            }
        }
        let mut since = Instant::now();
        while millis > 0 && since.elapsed() < IN_ORDER {
            tokio::time::sleep(LOOK).await;
            let was_in_order = self.look_around();
            if let Some(id) = self.lost() {
                self.remove(id).await;
            }
            if !was_in_order || self.lost().is_some() {
                since = Instant::now();
            }
        }
        is_settled.store(true, Ordering::Relaxed);
    }

    /// Performs the actions in order, retrying each until the membership tables reflect it: add a learner, promote it,
    /// and remove `leaves`.
    pub(super) async fn follow(mut self, deeds: [Deed; 3], leaves: MemberId) {
        for deed in deeds {
            while !self.is_done(deed, leaves) {
                if let Some(asked) = self.somebody() {
                    let learner = self
                        .tables()
                        .iter()
                        .find_map(|(_, table)| Some(table.iter().find(|member| member.is_learner)?.id));
                    let id = if deed == Deed::Promote { learner.unwrap_or(leaves) } else { leaves };
                    let asking = self.ask(asked, deed, id, peer_url(self.founders.len()));
                    self.wait((deed, id), asking).await;
                }
                tokio::time::sleep(LOOK).await;
                self.look_around();
            }
        }
    }

    /// Whether all running members have applied the action.
    fn is_done(&self, deed: Deed, leaves: MemberId) -> bool {
        let tables = self.tables();
        let has_learner = |table: &Membership| table.iter().any(|member| member.is_learner);
        !tables.is_empty()
            && tables.iter().all(|(_, table)| match deed {
                Deed::Promote => !has_learner(table) && table.iter().count() > self.founders.len(),
                Deed::Remove => table.removed().any(|id| id == leaves),
                _ => table.iter().count() > self.founders.len(),
            })
    }

    fn lost(&self) -> Option<MemberId> {
        self.berths.iter().find_map(|berth| if let Berth::Lost(id) = berth { Some(*id) } else { None })
    }

    /// Returns the cluster ID and membership table of every running member.
    fn tables(&self) -> Vec<(ClusterId, Arc<Membership>)> {
        let housed = (0..self.berths.len()).filter_map(|place| self.net.housed(place));
        housed.map(|(member, _)| (ClusterId(member.identity().cluster), member.store().membership())).collect()
    }

    /// Updates the slots from the membership tables and starts newly added members. Returns true if nothing changed.
    fn look_around(&mut self) -> bool {
        let tables = self.tables();
        let mut was_in_order = true;
        self.removed.extend(tables.iter().flat_map(|(_, table)| table.removed()));
        for place in 0..self.berths.len() {
            if let Berth::Holds(id) | Berth::Lost(id) = self.berths[place]
                && self.removed.contains(&id)
            {
                self.berths[place] = Berth::Vacant;
                was_in_order = false;
            }
            if self.berths[place] != Berth::Vacant {
                continue;
            }
            let url = peer_url(place);
            let here = tables.iter().find_map(|(cluster, table)| {
                let mut present = table.iter().filter(|member| !self.removed.contains(&member.id));
                let id = present.find(|member| member.peer_urls.contains(&url))?.id;
                Some((id, RunningCluster { cluster: *cluster, members: table.iter().cloned().collect() }))
            });
            if let Some((id, others)) = here {
                self.trace.line(|| format!("operator: {id} joins at {place}"));
                self.berths[place] = Berth::Holds(id);
                let _ = self.orders[place].send(Order::Join(others));
                was_in_order = false;
            }
        }
        was_in_order
    }

    /// Picks the slot of a random running member.
    fn somebody(&mut self) -> Option<usize> {
        let there: Vec<usize> = (0..self.berths.len()).filter(|place| self.net.housed(*place).is_some()).collect();
        (!there.is_empty()).then(|| pick(&mut self.dice, &there))
    }

    async fn act(&mut self) {
        use Deed::{AddLearner, AddVoter, Lose, Promote, Remove, RemoveLeader, Update};
        let Some(asked) = self.somebody() else { return };
        let Some((member, _)) = self.net.housed(asked) else { return };
        let table = member.store().membership();
        let present = table.iter().filter(|member| !self.removed.contains(&member.id));
        let (voters, learners): (Vec<_>, Vec<_>) = present.partition(|member| !member.is_learner);
        if voters.is_empty() {
            // The member is still joining and has not learned the membership yet.
            return;
        }
        let vacant = (0..self.berths.len()).find(|place| self.berths[*place] == Berth::Vacant);
        let deeds = [AddVoter, AddLearner, Promote, Promote, Remove, RemoveLeader, Lose, Update];
        // Send two changes concurrently. The leader must serialize them.
        if chance(&mut self.dice, self.operations.at_once) {
            let id = voters[0].id;
            drop(self.ask(asked, Update, id, voters[0].peer_urls[0].clone()));
        }
        let deed = pick(&mut self.dice, &deeds);
        // An indeterminate request may have removed one more voter than this table shows.
        let doubtful = usize::from(Instant::now() < self.doubt);
        let may_remove = voters.len() > self.operations.voters_min + doubtful;
        let any = voters[self.dice.draw(0, voters.len() as u64 - 1) as usize];
        let (id, url) = match (deed, vacant) {
            (AddVoter | AddLearner, Some(place)) => (MemberId(0), peer_url(place)),
            (Promote, _) if !learners.is_empty() => (learners[0].id, String::new()),
            (Remove, _) if may_remove => (any.id, String::new()),
            (RemoveLeader, _) if may_remove => (member.driver().gauges().leader().unwrap_or(any.id), String::new()),
            (Lose, _) if voters.len() > 2 && self.bears_loss_of(any.id, &voters) => {
                return self.lose(any.id, &table, member.identity().cluster);
            }
            // Prefer a learner, where a bug would be most visible: an update must not make it a voter.
            (Update, _) => {
                let updated = learners.first().unwrap_or(&any);
                (updated.id, updated.peer_urls[0].clone())
            }
            _ => return,
        };
        let asking = self.ask(asked, deed, id, url);
        self.wait((deed, id), asking).await;
    }

    /// Sends a request to the member in a slot, or to another member if that one is down.
    fn ask(&self, at: usize, deed: Deed, MemberId(id): MemberId, url: String) -> JoinHandle<Answered> {
        let link = self.link.clone();
        link.go_to(at);
        tokio::spawn(async move {
            let (peer_ur_ls, is_learner) = (vec![url], deed == Deed::AddLearner);
            match deed {
                Deed::AddVoter | Deed::AddLearner => {
                    link.member_add(&pb::MemberAddRequest { peer_ur_ls, is_learner }).await.map(drop)
                }
                Deed::Promote => link.member_promote(&pb::MemberPromoteRequest { id }).await.map(drop),
                Deed::Remove | Deed::RemoveLeader => {
                    link.member_remove(&pb::MemberRemoveRequest { id }).await.map(drop)
                }
                Deed::Update => link.member_update(&pb::MemberUpdateRequest { id, peer_ur_ls }).await.map(drop),
                Deed::Lose => Ok(()),
            }
        })
    }

    async fn wait(&mut self, (deed, id): (Deed, MemberId), asking: JoinHandle<Answered>) {
        let answered = tokio::time::timeout(PATIENCE, asking).await;
        // The target member may have died. Discard the `JoinError`, because it contains a task ID that does not depend
        // on the seed.
        let answered = answered.map(Result::ok).ok().flatten();
        self.trace.line(|| format!("operator: {deed:?} {id}: {answered:?}"));
        match (deed, answered) {
            (Deed::Remove | Deed::RemoveLeader, Some(Ok(()))) => drop(self.removed.insert(id)),
            (_, Some(Ok(()))) => {}
            (_, Some(Err(_)) | None) => self.doubt = Instant::now() + DOUBT,
        }
    }

    async fn remove(&mut self, id: MemberId) {
        let Some(asked) = self.somebody() else { return };
        let asking = self.ask(asked, Deed::Remove, id, String::new());
        self.wait((Deed::Remove, id), asking).await;
    }

    /// Whether all other voters are running and agree on the set of voters. As in etcd, a configuration change takes
    /// effect when it is applied. A removed member still counts toward the quorum of members that have not applied its
    /// removal, so losing another machine before then would be a second failure.
    fn bears_loss_of(&self, id: MemberId, voters: &[&detcd_core::membership::Member]) -> bool {
        let mut others = voters.iter().map(|voter| voter.id).filter(|other| *other != id);
        let knows_all = |other: MemberId| {
            let place = self.berths.iter().position(|berth| *berth == Berth::Holds(other))?;
            let (member, _) = self.net.housed(place)?;
            let table = member.store().membership();
            let known = table.iter().filter(|member| !member.is_learner).map(|member| member.id);
            Some(known.eq(voters.iter().map(|voter| voter.id)))
        };
        others.all(|other| knows_all(other) == Some(true))
    }

    /// Destroys a member's machine, unless an earlier request may still take effect.
    fn lose(&mut self, id: MemberId, table: &Membership, cluster: u64) {
        let Some(place) = self.berths.iter().position(|berth| *berth == Berth::Holds(id)) else { return };
        if Instant::now() < self.doubt {
            return;
        }
        self.trace.line(|| format!("operator: {id} at {place} is lost"));
        self.berths[place] = Berth::Lost(id);
        let is_founder = self.founders.get(place) == Some(&id);
        let is_known = table.get(id).is_some_and(|member| !member.client_urls.is_empty());
        let others = RunningCluster { cluster: ClusterId(cluster), members: table.iter().cloned().collect() };
        let _ = self.orders[place].send(Order::Wipe((is_founder && is_known).then_some(others)));
    }
}
