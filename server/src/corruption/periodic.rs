//! The leader's periodic corruption checks: of all data (`--corrupt-check-time`) or of compaction hashes
//! (`CompactHashCheck`).
//!
//! A mismatch counts only if a second check shortly afterwards finds the same one, because a member in the middle of a
//! compaction may briefly report a different hash.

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

/// How long a peer may take to hash all its data.
const PATIENCE: Duration = Duration::from_secs(60);
/// The delay between finding a mismatch and the check that confirms it.
const SECOND_LOOK: Duration = Duration::from_secs(1);
/// The number of rechecks spent waiting for a lagging member that could decide the majority. It is bounded because a
/// restarted member has lost its compaction hashes.
const LOOKS_MAX: usize = 30;
/// The time limit for finding the first divergent revision.
const SEARCH: Duration = Duration::from_secs(60);

/// The kind of hash that is compared.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Comparison {
    /// The KV hash at the current revision.
    Data,
    /// The hashes recorded during compactions, which cost nothing extra.
    Compactions,
}

/// A hash mismatch between members.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Difference {
    revision: i64,
    /// Whether a majority agrees, so that `members` are known to be the corrupt ones.
    is_clear: bool,
    /// Whether a majority may still form: a member responded that has not finished the same compaction yet.
    is_undecided: bool,
    members: Vec<MemberId>,
}

struct Comparer<B> {
    member: ServerContext<B>,
    comparison: Comparison,
    /// The latest compaction revision at which all members agreed.
    checked: i64,
}

/// Runs the check every `pause` while `member` is the leader, until the member stops.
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

    /// Members finish a compaction at different times. Without the slow ones there may be no majority, and the alarm
    /// would name all members.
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
        // At a compaction's revision, members report that compaction's hash. Passing the revision explicitly makes this
        // member do the same.
        let own = hashes::own(member, store.current()).await?;
        let told = hashes::others(member, own.revision, PATIENCE).await;
        // Everything the peers had applied when they responded is committed, so it is applied here after this barrier.
        member.read_barrier(&Caller::MEMBER).await.ok()?;
        let (current, compacted) = (store.current(), store.compacted());
        let is_ahead = |told: &HashTold| current < told.current || compacted < told.compacted;
        let others: Vec<_> = told.iter().map(|(id, told)| hashes::seen_there(*id, told, is_ahead(told))).collect();
        self.judge(&own, &others).1
    }

    /// Checks the newest compactions first. One whose hash all members still have is enough.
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

    /// Returns whether all members were compared, and the mismatch, if any.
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

    /// Logs the corrupt members, raises the CORRUPT alarm, which stops writes, and searches for the first divergent
    /// revision.
    async fn tell(&self, difference: &Difference) {
        let Difference { revision, is_clear, members, .. } = difference;
        // As in etcd, an alarm for member 0 applies to all members.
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

    /// Finds where the data of `accused` diverges. This member can only compare itself with another member.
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
