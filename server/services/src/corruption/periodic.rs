//! The leader's periodic corruption checks: of all data (`--corrupt-check-time`) or of compaction hashes
//! (`CompactHashCheck`).
//!
//! A mismatch counts only if a second check shortly afterwards finds the same one, because a member in the middle of a
//! compaction may briefly report a different hash.

use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::integrity::{Observation, Verdict, decide};
use detcd_io::stats::slow::excerpt;
use detcd_io::store::backend::Backend;
use detcd_io::store::hash::KeysHash;

use super::alarm::raise_alarm;
use super::{divergence, hashes};
use crate::context::ServerContext;
use crate::peers::forward::PeerHash;
use crate::read_index::read_barrier;
use crate::request::caller::Caller;
use crate::stats::findings::Divergence;

/// How long a peer may take to hash all its data.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay between finding a mismatch and the check that confirms it.
const RECHECK_DELAY: Duration = Duration::from_secs(1);
/// The number of rechecks spent waiting for a lagging member that could decide the majority. It is bounded because a
/// restarted member has lost its compaction hashes.
const RECHECKS_MAX: usize = 30;
/// The time limit for finding the first divergent revision.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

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
struct Mismatch {
    revision: i64,
    /// Whether a majority agrees, so that `members` are known to be the corrupt ones.
    has_majority: bool,
    /// Whether a majority may still form: a member responded that has not finished the same compaction yet.
    is_undecided: bool,
    members: Vec<MemberId>,
}

/// What follows a confirmed mismatch.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Reaction {
    /// Raise the CORRUPT alarm for the members that differ from the majority, as etcd does.
    Accuse,
    /// Raise the CORRUPT alarm for the whole cluster.
    Alarm,
    /// Only log the mismatch and set the metric.
    Log,
}

pub(super) struct Checker<B> {
    member: ServerContext<B>,
    comparison: Comparison,
    /// The latest compaction revision at which all members agreed.
    verified_revision: i64,
}

/// Runs the check every `interval` while `member` is the leader, until the member stops.
pub async fn run<B: Backend>(member: ServerContext<B>, comparison: Comparison, interval: Duration) {
    let mut checker = Checker::new(member, comparison);
    while checker.sleep_unless_stopped(interval).await {
        if checker.member.driver().state().is_leader() {
            checker.check_and_report(Reaction::Accuse).await;
        }
    }
}

impl<B: Backend> Checker<B> {
    pub(super) const fn new(member: ServerContext<B>, comparison: Comparison) -> Self {
        Self { member, comparison, verified_revision: 0 }
    }

    pub(super) async fn check_and_report(&mut self, reaction: Reaction) {
        let Some(first) = self.check_until_decided().await else { return };
        if !self.sleep_unless_stopped(RECHECK_DELAY).await {
            return;
        }
        match self.check().await {
            Some(again) if again.members == first.members => self.report(again, reaction).await,
            again => tracing::warn!(?first, ?again, "ignoring transient hash mismatch between members"),
        }
    }

    pub(super) async fn sleep_unless_stopped(&self, duration: Duration) -> bool {
        tokio::select! {
            biased;
            () = self.member.driver().stopped() => false,
            () = tokio::time::sleep(duration) => true,
        }
    }

    /// Members finish a compaction at different times. Without the slow ones there may be no majority, and the alarm
    /// would name all members.
    async fn check_until_decided(&mut self) -> Option<Mismatch> {
        let mut mismatch = self.check().await?;
        for _ in 0..RECHECKS_MAX {
            if !mismatch.is_undecided || !self.sleep_unless_stopped(RECHECK_DELAY).await {
                break;
            }
            mismatch = self.check().await?;
        }
        Some(mismatch)
    }

    async fn check(&mut self) -> Option<Mismatch> {
        match self.comparison {
            Comparison::Data => self.check_data().await,
            Comparison::Compactions => self.check_compactions().await,
        }
    }

    async fn check_data(&self) -> Option<Mismatch> {
        let member = &self.member;
        let store = self.member.store();
        // At a compaction's revision, members report that compaction's hash. Passing the revision explicitly makes this
        // member do the same.
        let local_hash = hashes::local_hash(member, store.current()).await?;
        let peer_hashes = hashes::peer_hashes(member, local_hash.revision, HASH_TIMEOUT).await;
        // Everything the peers had applied when they responded is committed, so it is applied here after this
        // barrier.
        read_barrier(member, &Caller::MEMBER).await.ok()?;
        let (current, compacted) = (store.current(), store.compacted());
        if !local_hash.is_comparable(compacted) {
            return None;
        }
        let is_ahead = |peer: &PeerHash| current < peer.revision || compacted < peer.compact_revision;
        let others: Vec<_> =
            peer_hashes.iter().map(|(id, peer)| hashes::peer_observation(*id, peer, is_ahead(peer))).collect();
        self.evaluate(&local_hash, &others).1
    }

    /// Checks the newest compactions first. One whose hash all members still have is enough.
    async fn check_compactions(&mut self) -> Option<Mismatch> {
        let mut hashes = self.member.store().compaction_hashes();
        hashes.retain(|hash| hash.is_comparable(hash.revision));
        let verified_revision = self.verified_revision;
        for local_hash in hashes.into_iter().rev().take_while(|hash| verified_revision < hash.revision) {
            let peer_hashes = hashes::peer_hashes(&self.member, local_hash.revision, HASH_TIMEOUT).await;
            let others: Vec<_> =
                peer_hashes.iter().map(|(id, peer)| hashes::peer_observation(*id, peer, false)).collect();
            let (all_compared, mismatch) = self.evaluate(&local_hash, &others);
            if mismatch.is_some() {
                return mismatch;
            }
            if all_compared {
                self.verified_revision = local_hash.revision;
                break;
            }
        }
        None
    }

    /// Returns whether all members were compared, and the mismatch, if any.
    fn evaluate(&self, local_hash: &KeysHash, others: &[Observation]) -> (bool, Option<Mismatch>) {
        let members = self.member.store().membership().iter().len();
        let local_id = self.member.identity().member;
        let is_peer_lagging = others.iter().any(|other| other.compact_revision != local_hash.compacted);
        let mismatch = |has_majority: bool, members| {
            Some(Mismatch {
                revision: local_hash.revision,
                has_majority,
                is_undecided: is_peer_lagging && !has_majority,
                members,
            })
        };
        match decide(hashes::local_observation(local_id, local_hash), others, members) {
            Verdict::Consistent(compared) => {
                tracing::info!(comparison = ?self.comparison, revision = local_hash.revision, compared, members, "members' KV hashes match");
                if matches!(self.comparison, Comparison::Compactions) {
                    // etcd's message, which scripts wait for.
                    tracing::info!("finished compaction hash check");
                }
                if compared == members {
                    self.member.counters().corruption.set(&[], 0);
                }
                (compared == members, None)
            }
            Verdict::Corrupt(members) => (true, mismatch(true, members)),
            Verdict::NoMajority(members) => (true, mismatch(false, members)),
        }
    }

    /// Logs the mismatch, reacts to it, and searches for the first divergent revision.
    async fn report(&self, mismatch: Mismatch, reaction: Reaction) {
        let is_outvoted = mismatch.has_majority;
        let mismatch = &Mismatch { has_majority: is_outvoted && reaction == Reaction::Accuse, ..mismatch };
        let Mismatch { revision, has_majority, members, .. } = mismatch;
        // As in etcd, an alarm for member 0 applies to all members.
        let suspects = if *has_majority { members.as_slice() } else { &[MemberId(0)] };
        self.member.counters().corruption.set(suspects, *revision);
        let names: Vec<String> = members.iter().map(|id| self.describe_member(*id)).collect();
        let members = names.join(", ");
        if *has_majority {
            tracing::error!(members, revision, "members' data differs from the majority");
        } else if is_outvoted {
            let hint = "the majority may be wrong too: compare the members' values before you replace a store";
            tracing::error!(minority = members, revision, hint, "members' data is inconsistent");
        } else {
            tracing::error!(members, revision, "members' data is inconsistent, and no majority agrees");
        }
        for member in suspects.iter().filter(|_| reaction != Reaction::Log) {
            raise_alarm(&self.member, *member).await;
        }
        for member in suspects {
            let members = if *has_majority { self.describe_member(*member) } else { members.clone() };
            let Ok(Some(divergence)) =
                tokio::time::timeout(SEARCH_TIMEOUT, self.find_divergence(mismatch, *member)).await
            else {
                tracing::warn!(members, "failed to find the first divergent revision");
                continue;
            };
            self.member.counters().corruption.set_divergence(*member, divergence.clone());
            match divergence {
                Divergence::Revision(revision, [first, last]) => {
                    let (first_key, last_key) = (excerpt(&first), excerpt(&last));
                    tracing::error!(members, revision, first_key, last_key, "found the first divergent revision");
                }
                Divergence::AtOrBefore(revision) => {
                    tracing::error!(
                        members,
                        revision,
                        "data diverges at or before this revision; earlier history is compacted"
                    );
                }
            }
        }
    }

    fn describe_member(&self, id: MemberId) -> String {
        let membership = self.member.store().membership();
        membership.get(id).map_or_else(|| id.to_string(), |member| format!("{id} ({})", member.name))
    }

    /// Finds where the data of `accused` diverges. This member can only compare itself with another member.
    async fn find_divergence(&self, mismatch: &Mismatch, suspect: MemberId) -> Option<Divergence> {
        let local_id = self.member.identity().member;
        let membership = self.member.store().membership();
        let is_corrupt = |id: &MemberId| mismatch.members.contains(id);
        let differs = |id: &MemberId| match mismatch.has_majority {
            false => *id != local_id,
            true if suspect == local_id => !is_corrupt(id),
            true => *id == suspect && !is_corrupt(&local_id),
        };
        for other in membership.iter().map(|member| member.id).filter(differs) {
            if let Some(divergence) = divergence::find(&self.member, other).await {
                return Some(divergence);
            }
        }
        None
    }
}
