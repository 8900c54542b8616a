//! Membership changes and leadership transfer, with the checks that etcd makes before proposing.
//!
//! Apply validates each change again and has the final say. The checks here reject changes that apply would accept but
//! that would lose quorum or hang.

use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::membership::{self, Membership};
use detcd_core::reply::{Rejected, Reply};
use detcd_io::boot::identity;
use detcd_io::boot::url::Url;
use detcd_io::clock::{Instant, wall_millis};
use detcd_io::codec::conf_change::{self, Proposed};
use detcd_io::store::backend::Backend;
use tonic::Status;

use crate::auth::{Administrator, Caller};
use crate::cluster::forward::ForwardError;
use crate::cluster::promotions::{NotPromotable, PromoteError};
use crate::context::ServerContext;
use crate::status::{self, Refused};

/// How long a peer must have been active to count as connected, as in etcd.
const CONNECTED: Duration = Duration::from_secs(5);
/// The percentage of the leader's log that a learner must have before it can be promoted.
const READY_PERCENT: u64 = 90;
/// The delay before retrying a request to the leader, or polling for a leader again.
const AGAIN: Duration = Duration::from_millis(50);

impl<B: Backend> ServerContext<B> {
    /// Adds a member with these peer URLs. Returns the new member and the resulting member list.
    ///
    /// # Errors
    /// The status that etcd returns.
    pub async fn add_member(
        &self,
        caller: Caller,
        peer_urls: &[String],
        is_learner: bool,
    ) -> Result<(membership::Member, Vec<membership::Member>), Status> {
        let urls = parsed(peer_urls)?;
        let by = self.administrator(caller).await?;
        let seconds = (wall_millis() / 1000).to_string();
        let id = identity::member_id(&urls, &seconds);
        let peer_urls = urls.iter().map(ToString::to_string).collect();
        let added = membership::Member { id, peer_urls, is_learner, ..membership::Member::default() };
        self.check_addition(is_learner)?;
        let change = if is_learner { Proposed::AddLearner(&added) } else { Proposed::AddVoter(&added) };
        let members = self.change_members(&by, id, change).await?;
        Ok((added, members))
    }

    /// Removes a member permanently.
    ///
    /// # Errors
    /// The status that etcd returns.
    pub async fn remove_member(&self, by: &Administrator, id: MemberId) -> Result<Vec<membership::Member>, Status> {
        self.check_removal(id)?;
        self.change_members(by, id, Proposed::Remove).await
    }

    /// Updates a member's peer URLs. Invalid URLs are rejected; etcd lets them through, and its members then panic.
    ///
    /// # Errors
    /// The status that etcd returns.
    pub async fn update_member(
        &self,
        by: &Administrator,
        id: MemberId,
        peer_urls: &[String],
    ) -> Result<Vec<membership::Member>, Status> {
        let peer_urls = parsed(peer_urls)?.iter().map(ToString::to_string).collect();
        let updated = membership::Member { id, peer_urls, ..membership::Member::default() };
        self.change_members(by, id, Proposed::Update(&updated)).await
    }

    /// Promotes a learner. Only the leader knows the learner's progress, so a follower forwards the request.
    ///
    /// # Errors
    /// The leader's error, or a timeout.
    pub async fn promote_member(
        &self,
        by: &Administrator,
        id: MemberId,
    ) -> Result<Vec<membership::Member>, PromoteError> {
        match self.promote_as_leader(by, id).await {
            Err(PromoteError::NotLeader) => {}
            answered => return answered,
        }
        let asking = async {
            loop {
                let urls = self.leader_urls().await;
                match self.forward().promote(urls, id.0, by.caller().token().map(str::to_owned)).await {
                    Ok(members) => return Ok(members),
                    Err(ForwardError::NotPromoted(why)) => return Err(PromoteError::Learner(why)),
                    Err(ForwardError::Again | ForwardError::NotHashed(_)) => tokio::time::sleep(AGAIN).await,
                }
            }
        };
        let answered = tokio::time::timeout(self.limits().timeout, asking).await;
        answered.unwrap_or_else(|_| Err(PromoteError::Other(Refused::Timeout.into())))
    }

    /// Promotes a learner if this member is the leader.
    ///
    /// # Errors
    /// [`PromoteError::NotLeader`] if it is not, or the reason the learner cannot be promoted.
    pub async fn promote_as_leader(
        &self,
        by: &Administrator,
        id: MemberId,
    ) -> Result<Vec<membership::Member>, PromoteError> {
        let outcome = self.try_promote(by, id).await;
        self.counters().promotions.count(&outcome);
        outcome
    }

    async fn try_promote(&self, by: &Administrator, id: MemberId) -> Result<Vec<membership::Member>, PromoteError> {
        let unanswered = |why| PromoteError::Other(status::status(status::unanswered(why)));
        let Some(progress) = self.driver().progress(id).await.map_err(unanswered)? else {
            return Err(PromoteError::NotLeader);
        };
        let Some(matched) = progress.matched else { return Err(PromoteError::Learner(NotPromotable::NotFound)) };
        if u128::from(matched.0) * 100 < u128::from(progress.own.0) * u128::from(READY_PERCENT) {
            return Err(PromoteError::Learner(NotPromotable::NotReady));
        }
        if self.limits().strict_reconfig && !may_promote(&self.store().membership()) {
            return Err(PromoteError::NotEnoughStarted);
        }
        self.log_change(by, id, Proposed::Promote).await.map_err(PromoteError::Other)?.map_err(PromoteError::from)
    }

    /// Transfers leadership and waits until the transferee is the leader. Only the current leader accepts this. It
    /// first checkpoints the remaining lease TTLs, so that they survive the transfer.
    ///
    /// # Errors
    /// The status that etcd returns, or the member is stopping.
    pub async fn move_leader(&self, _: &Administrator, to: MemberId) -> Result<(), Status> {
        let gauges = self.driver().gauges();
        if gauges.leader() != Some(self.identity().member) {
            return Err(Refused::NotLeader.into());
        }
        if self.store().membership().get(to).is_none_or(|member| member.is_learner) {
            return Err(Refused::BadTransferee.into());
        }
        self.remember_leases().await;
        self.driver().transfer(to).await.map_err(|why| status::status(status::unanswered(why)))?;
        while gauges.leader() != Some(to) {
            if self.driver().is_closed() {
                return Err(Refused::Stopped.into());
            }
            tokio::time::sleep(self.store().lease_rules().tick).await;
        }
        Ok(())
    }

    /// Transfers leadership to the longest-connected voter before shutdown. Best effort, bounded by the request
    /// timeout.
    pub async fn retire(&self) {
        let own = self.identity().member;
        if self.driver().gauges().leader() != Some(own) {
            return;
        }
        let others = voters(&self.store().membership()).into_iter().filter(|&id| id != own);
        let connected = others.filter_map(|id| Some((self.transport().active_since(id)?, id)));
        let Some((_, to)) = connected.min() else { return };
        let moved = tokio::select! {
            biased;
            moved = tokio::time::timeout(self.limits().timeout, self.move_leader(&Administrator::MEMBER, to)) => moved.map(|moved| moved.map(|()| to)),
            () = self.deposed() => Ok(self.transferee()),
        };
        match moved {
            Ok(Ok(to)) => tracing::info!(to = %to, hint = "leadership was handed over", "leadership transfer finished"),
            Ok(Err(status)) => tracing::warn!(%status, "leadership was not handed over"),
            Err(_) => tracing::warn!("leadership was not handed over in time"),
        }
    }

    /// Waits until another member is the leader, or there has been no leader for an election timeout. In the latter
    /// case no member is left to take over.
    async fn deposed(&self) {
        let election = Duration::from_millis(self.store().lease_rules().pace.extension);
        let mut last = Instant::now();
        loop {
            match self.driver().gauges().leader() {
                Some(leader) if leader == self.identity().member => last = Instant::now(),
                Some(_) => return,
                None if election <= last.elapsed() => return,
                None => {}
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// The current leader, which may differ from the requested transferee.
    fn transferee(&self) -> Result<MemberId, Status> {
        self.driver().gauges().leader().ok_or_else(|| Refused::NoLeader.into())
    }

    /// The leader's peer URLs. Waits until there is a leader.
    pub(crate) async fn leader_urls(&self) -> Vec<String> {
        loop {
            let leader = self.driver().gauges().leader();
            let urls = leader.and_then(|id| self.store().membership().get(id).map(|member| member.peer_urls.clone()));
            match urls {
                Some(urls) => return urls,
                None => tokio::time::sleep(AGAIN).await,
            }
        }
    }

    /// Checks that the cluster keeps quorum if a member is added but never starts.
    fn check_addition(&self, is_learner: bool) -> Result<(), Refused> {
        let now = self.store().membership();
        if !self.limits().strict_reconfig {
            return Ok(());
        }
        if !is_learner && !may_add_voter(&now) {
            return Err(Refused::NotEnoughStarted);
        }
        let voters = voters(&now);
        if 1 < voters.len() && self.connected(&voters) < quorum(voters.len() + 1) {
            return Err(Refused::Unhealthy);
        }
        Ok(())
    }

    /// Checks that the cluster keeps quorum without this member. A learner can always be removed, and a member that is
    /// down needs no connectivity check.
    fn check_removal(&self, id: MemberId) -> Result<(), Refused> {
        let now = self.store().membership();
        if !self.limits().strict_reconfig || now.get(id).is_some_and(|member| member.is_learner) {
            return Ok(());
        }
        if !may_remove_voter(&now, id) {
            return Err(Refused::NotEnoughStarted);
        }
        let is_down = id != self.identity().member && self.transport().active_since(id).is_none();
        let voters = voters(&now);
        if !is_down && self.connected(&voters) < 2 + (voters.len() - 1) / 2 {
            return Err(Refused::Unhealthy);
        }
        Ok(())
    }

    async fn change_members(
        &self,
        by: &Administrator,
        id: MemberId,
        change: Proposed<'_>,
    ) -> Result<Vec<membership::Member>, Status> {
        self.log_change(by, id, change).await?.map_err(|why| status::status(status::rejected(why)))
    }

    /// Proposes a membership change. The inner result comes from apply and is the same on every member.
    async fn log_change(
        &self,
        by: &Administrator,
        id: MemberId,
        change: Proposed<'_>,
    ) -> Result<Result<Vec<membership::Member>, Rejected>, Status> {
        let answer = self.propose_change(by, |ticket| conf_change::encode(ticket, id, &change)).await?;
        Ok(answer.reply.map(|reply| match reply {
            Reply::Members(members) => members,
            reply => unreachable!("a membership change is answered by the members, not by {reply:?}"),
        }))
    }

    /// The number of `members`, including this one, that have been connected long enough to count as healthy.
    fn connected(&self, members: &[MemberId]) -> usize {
        let long_ago = |since: Instant| CONNECTED < since.elapsed();
        let counts = |id: &&MemberId| {
            **id == self.identity().member || self.transport().active_since(**id).is_some_and(long_ago)
        };
        members.iter().filter(counts).count()
    }
}

fn parsed(urls: &[String]) -> Result<Vec<Url>, Status> {
    let parsed: Result<Vec<Url>, _> = urls.iter().map(|url| Url::parse(url)).collect();
    let mut parsed = parsed.map_err(|_| Status::from(Refused::BadMemberUrls))?;
    if parsed.is_empty() {
        return Err(Refused::BadMemberUrls.into());
    }
    parsed.sort();
    Ok(parsed)
}

const fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

pub(crate) fn voters(membership: &Membership) -> Vec<MemberId> {
    membership.iter().filter(|member| !member.is_learner).map(|member| member.id).collect()
}

/// Returns the number of started voters (those that have published a name) and of all voters, both without `but`.
fn started(membership: &Membership, but: Option<MemberId>) -> (usize, usize) {
    let voters = || membership.iter().filter(|member| !member.is_learner && Some(member.id) != but);
    (voters().filter(|member| !member.name.is_empty()).count(), voters().count())
}

/// Whether the started voters still form a quorum after a voter is added. A single-member cluster may always add a
/// second member, for restoring its data.
fn may_add_voter(membership: &Membership) -> bool {
    let (started, voters) = started(membership, None);
    (started, voters) == (1, 1) || quorum(voters + 1) <= started
}

fn may_remove_voter(membership: &Membership, id: MemberId) -> bool {
    let (started, voters) = started(membership, Some(id));
    voters != 0 && quorum(voters) <= started
}

fn may_promote(membership: &Membership) -> bool {
    let (started, voters) = started(membership, None);
    // The learner being promoted counts as started.
    quorum(voters + 1) <= started + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A membership with one voter per element; `true` means that the voter has started.
    fn cluster(voters: &[bool]) -> Membership {
        let member = |(id, &is_started): (usize, &bool)| membership::Member {
            id: MemberId(id as u64 + 1),
            name: if is_started { "n".to_owned() } else { String::new() },
            ..membership::Member::default()
        };
        Membership::restore(voters.iter().enumerate().map(member), [], None).expect("sound")
    }

    #[test]
    fn the_started_stay_a_majority() {
        let cases: [(&[bool], bool, bool, bool); 6] = [
            (&[true], true, false, true),
            (&[true, true], true, true, true),
            (&[true, false], false, true, true),
            (&[true, true, true], true, true, true),
            (&[true, true, false], false, true, true),
            (&[true, false, false], false, false, false),
        ];
        for (voters, add, remove_last, promote) in cases {
            let cluster = cluster(voters);
            let last = MemberId(voters.len() as u64);
            let may = (may_add_voter(&cluster), may_remove_voter(&cluster, last), may_promote(&cluster));
            assert_eq!(may, (add, remove_last, promote), "{voters:?}");
        }
    }

    #[test]
    fn urls_must_be_reachable_places() {
        for bad in [&["127.0.0.1"][..], &["http://127.0.0.1:1/path"], &[]] {
            let bad: Vec<String> = bad.iter().map(|&url| url.to_owned()).collect();
            assert!(parsed(&bad).is_err(), "{bad:?}");
        }
    }
}
