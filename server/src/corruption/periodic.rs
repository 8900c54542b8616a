//! What a leader compares from time to time: all members' data (`--corrupt-check-time`), or what their compactions have counted (`CompactHashCheck`).
//!
//! A difference counts once two looks, a moment apart, have found the same one: a member whose compaction is on its way may count otherwise for a moment.

use std::time::Duration;

use detcd_core::alarm::Alarm;
use detcd_core::command::AlarmKind;
use detcd_core::ids::MemberId;
use detcd_io::codec::entry::Field;
use detcd_io::stats::slow::excerpt;
use detcd_io::store::backend::Backend;
use detcd_io::store::hash::KeysHash;
use detcd_proto::etcdserverpb as pb;

use super::hashes;
use super::place::{self, Place};
use super::verdict::{Seen, Verdict, judge};
use crate::auth::Caller;
use crate::cluster::forward::HashTold;
use crate::context::ServerContext;

/// For another member to hash all that it has.
const PATIENCE: Duration = Duration::from_secs(60);
/// Between a difference and the look that confirms it.
const SECOND_LOOK: Duration = Duration::from_secs(1);
/// Looks after which nobody waits any longer for a member that could tip the balance: one that started again has forgotten its hashes.
const LOOKS_MAX: usize = 30;
/// For the search for the place where a difference begins.
const SEARCH: Duration = Duration::from_secs(60);

/// What is compared.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Comparison {
    /// All keys, as they are now.
    Data,
    /// The hashes that compactions took on their way. They cost nothing more.
    Compactions,
}

/// Members that do not hold the same.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Difference {
    revision: i64,
    /// Whether most of the others hold the same.
    is_clear: bool,
    /// Whether that is unclear only so far: a member has answered that is not through with the same compaction.
    is_undecided: bool,
    members: Vec<MemberId>,
}

struct Comparer<B> {
    member: ServerContext<B>,
    comparison: Comparison,
    /// The newest compaction that all members have counted alike.
    checked: i64,
}

/// Compares with this pause, whenever `member` leads, until it stops.
pub async fn run<B: Backend>(member: ServerContext<B>, comparison: Comparison, pause: Duration) {
    let mut comparer = Comparer { member, comparison, checked: 0 };
    while comparer.is_still_there_after(pause).await {
        if !comparer.member.driver().gauges().leads() {
            continue;
        }
        let Some(first) = comparer.look_until_decided().await else { continue };
        if !comparer.is_still_there_after(SECOND_LOOK).await {
            return;
        }
        match comparer.look().await {
            Some(again) if again.members == first.members => comparer.tell(&again).await,
            again => tracing::warn!(?first, ?again, "members seemed to hold different data for a moment"),
        }
    }
}

impl<B: Backend> Comparer<B> {
    async fn is_still_there_after(&self, pause: Duration) -> bool {
        tokio::select! {
            biased;
            () = self.member.driver().stopped() => false,
            () = tokio::time::sleep(pause) => true,
        }
    }

    /// Members take different times for a compaction. Without the slow ones there may be no majority, and all would be accused.
    async fn look_until_decided(&mut self) -> Option<Difference> {
        let mut difference = self.look().await?;
        for _ in 0..LOOKS_MAX {
            if !difference.is_undecided || !self.is_still_there_after(SECOND_LOOK).await {
                break;
            }
            difference = self.look().await?;
        }
        Some(difference)
    }

    async fn look(&mut self) -> Option<Difference> {
        match self.comparison {
            Comparison::Data => self.look_at_data().await,
            Comparison::Compactions => self.look_at_compactions().await,
        }
    }

    async fn look_at_data(&self) -> Option<Difference> {
        let (member, store) = (&self.member, self.member.store());
        // At its own revision a compaction's hash is told: by this member, too, if it is asked for that revision.
        let own = hashes::own(member, store.current()).await?;
        let told = hashes::others(member, own.revision, PATIENCE).await;
        // What the others knew when they answered was committed, and is applied here behind this.
        member.read_barrier(&Caller::MEMBER).await.ok()?;
        let (current, compacted) = (store.current(), store.compacted());
        let is_ahead = |told: &HashTold| current < told.current || compacted < told.compacted;
        let others: Vec<_> = told.iter().map(|(id, told)| hashes::seen_there(*id, told, is_ahead(told))).collect();
        self.judge(&own, &others).1
    }

    /// Looks at the newest compactions first: one that all members remember is enough.
    async fn look_at_compactions(&mut self) -> Option<Difference> {
        let (hashes, checked) = (self.member.store().compaction_hashes(), self.checked);
        for own in hashes.into_iter().rev().take_while(|hash| checked < hash.revision) {
            let told = hashes::others(&self.member, own.revision, PATIENCE).await;
            let others: Vec<_> = told.iter().map(|(id, told)| hashes::seen_there(*id, told, false)).collect();
            let (is_whole, difference) = self.judge(&own, &others);
            if difference.is_some() {
                return difference;
            }
            if is_whole {
                self.checked = own.revision;
                break;
            }
        }
        None
    }

    /// Whether all members were compared, and who is wrong.
    fn judge(&self, own: &KeysHash, others: &[Seen]) -> (bool, Option<Difference>) {
        let members = self.member.store().membership().iter().len();
        let own_id = self.member.identity().member;
        let lags = others.iter().any(|other| other.compacted != own.compacted);
        let found = |is_clear: bool, members| {
            Some(Difference { revision: own.revision, is_clear, is_undecided: lags && !is_clear, members })
        };
        match judge(hashes::seen_here(own_id, own), others, members) {
            Verdict::Same(compared) => {
                tracing::info!(comparison = ?self.comparison, revision = own.revision, compared, members, "members hold the same data");
                if matches!(self.comparison, Comparison::Compactions) {
                    // etcd's message, which scripts wait for.
                    tracing::info!("finished compaction hash check");
                }
                if compared == members {
                    self.member.counters().corruption.set(&[], 0);
                }
                (compared == members, None)
            }
            Verdict::Wrong(members) => (true, found(true, members)),
            Verdict::Unclear(members) => (true, found(false, members)),
        }
    }

    /// Names who is wrong, has the cluster take no more writes, and looks for the place where the difference begins.
    async fn tell(&self, difference: &Difference) {
        let Difference { revision, is_clear, members, .. } = difference;
        // As in etcd, an alarm of nobody means all of them.
        let accused = if *is_clear { members.as_slice() } else { &[MemberId(0)] };
        self.member.counters().corruption.set(accused, *revision);
        let named: Vec<String> = members.iter().map(|id| self.name(*id)).collect();
        let members = named.join(", ");
        if *is_clear {
            tracing::error!(members, revision, "these members hold other data than most");
        } else {
            tracing::error!(members, revision, "members hold different data, and no majority holds the same");
        }
        for member in accused {
            self.raise(*member).await;
        }
        for member in accused {
            let members = if *is_clear { self.name(*member) } else { members.clone() };
            let Ok(Some(place)) = tokio::time::timeout(SEARCH, self.find_place(difference, *member)).await else {
                tracing::warn!(members, "where the difference begins was not found");
                continue;
            };
            self.member.counters().corruption.set_place(*member, place.clone());
            match place {
                Place::Revision(revision, [first, last]) => {
                    let (first_key, last_key) = (excerpt(&first), excerpt(&last));
                    tracing::error!(members, revision, first_key, last_key, "the difference begins with this change");
                }
                Place::UpTo(revision) => {
                    tracing::error!(
                        members,
                        revision,
                        "the difference begins here or before, where history is compacted"
                    );
                }
            }
        }
    }

    fn name(&self, id: MemberId) -> String {
        let membership = self.member.store().membership();
        membership.get(id).map_or_else(|| id.to_string(), |member| format!("{id} ({})", member.name))
    }

    async fn raise(&self, of: MemberId) {
        if self.member.store().alarms().contains(Alarm { member: of, kind: AlarmKind::Corrupt }) {
            return;
        }
        let request = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: of.0,
            alarm: pb::AlarmType::Corrupt.into(),
        };
        if let Err(status) = self.member.propose(&Caller::MEMBER, Field::Alarm, &request).await {
            tracing::warn!(%status, member = %of, "the alarm CORRUPT was not raised; the next comparison tries again");
        }
    }

    /// Where the data of `accused` begin to differ. This member can only compare itself with another one.
    async fn find_place(&self, difference: &Difference, accused: MemberId) -> Option<Place> {
        let (own, membership) = (self.member.identity().member, self.member.store().membership());
        let is_wrong = |id: &MemberId| difference.members.contains(id);
        let differs = |id: &MemberId| match difference.is_clear {
            false => *id != own,
            true if accused == own => !is_wrong(id),
            true => *id == accused && !is_wrong(&own),
        };
        for other in membership.iter().map(|member| member.id).filter(differs) {
            if let Some(place) = place::find(&self.member, other).await {
                return Some(place);
            }
        }
        None
    }
}
