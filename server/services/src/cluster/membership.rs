//! Membership changes and leadership transfer, with the checks that etcd makes before proposing.
//!
//! Apply validates each change again and has the final say. The checks here reject changes that apply would accept but
//! that would lose quorum or hang.
//!
//! Invariant: a check holds for the configuration that its change meets. Each change says at which index it was
//! checked, and a detcd leader does not append it if another change came after that index.

use std::time::Duration;

use detcd_common::status::{self, Refused};
use detcd_core::ids::MemberId;
use detcd_core::membership::reconfig::{self, QuorumRisk};
use detcd_core::membership::{self, Membership};
use detcd_core::reply::{Rejected, Reply};
use detcd_io::boot::identity;
use detcd_io::boot::url::Url;
use detcd_io::clock::{Instant, wall_millis};
use detcd_io::codec::conf_change::{Checked, ProposedChange};
use detcd_io::handle::ProposeError;
use detcd_io::store::backend::Backend;
use futures_util::future::join_all;
use tonic::Status;

use crate::audit::{Call, Outcome};
use crate::auth::Authorizer;
use crate::context::ServerContext;
use crate::lease::Leases;
use crate::peers::forward::ForwardError;
use crate::peers::promotions::{NotPromotable, PromoteError};
use crate::proposals::Proposer;
use crate::read_index::read_barrier;
use crate::request::caller::{Administrator, Caller};

/// How long a peer must have been active to count as connected, as in etcd.
const MIN_CONNECTED_TIME: Duration = Duration::from_secs(5);
/// How long to wait for a peer to report its learner limit.
const LEARNER_LIMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before retrying a request to the leader, or polling for a leader again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// For one `MoveLeader` request. Each attempt that fails delays writes by an election timeout.
const TRANSFER_ATTEMPTS_MAX: u32 = 3;

/// Changes the membership and transfers leadership.
pub struct Members<'a, B> {
    member: &'a ServerContext<B>,
}

impl<'a, B: Backend> Members<'a, B> {
    #[must_use]
    pub const fn new(member: &'a ServerContext<B>) -> Self {
        Self { member }
    }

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
        let urls = parse_peer_urls(peer_urls)?;
        let admin = Authorizer::new(self.member).precheck_admin(caller).await?;
        let seconds = (wall_millis() / 1000).to_string();
        let id = identity::member_id(&urls, &seconds);
        let peer_urls = urls.iter().map(ToString::to_string).collect();
        let new_member = membership::Member { id, peer_urls, is_learner, ..membership::Member::default() };
        let change =
            if is_learner { ProposedChange::AddLearner(&new_member) } else { ProposedChange::AddVoter(&new_member) };
        let members = self.change_members(&admin, id, change).await?;
        Ok((new_member, members))
    }

    /// Removes a member permanently.
    ///
    /// # Errors
    /// The status that etcd returns.
    pub async fn remove_member(&self, admin: &Administrator, id: MemberId) -> Result<Vec<membership::Member>, Status> {
        self.change_members(admin, id, ProposedChange::Remove).await
    }

    /// Updates a member's peer URLs. Invalid URLs are rejected; etcd lets them through, and its members then panic.
    ///
    /// # Errors
    /// The status that etcd returns.
    pub async fn update_member(
        &self,
        admin: &Administrator,
        id: MemberId,
        peer_urls: &[String],
    ) -> Result<Vec<membership::Member>, Status> {
        let peer_urls = parse_peer_urls(peer_urls)?.iter().map(ToString::to_string).collect();
        let updated = membership::Member { id, peer_urls, ..membership::Member::default() };
        self.change_members(admin, id, ProposedChange::Update(&updated)).await
    }

    /// Promotes a learner. Only the leader knows the learner's progress, so a follower forwards the request.
    ///
    /// # Errors
    /// The leader's error, or a timeout.
    pub async fn promote_member(
        &self,
        admin: &Administrator,
        id: MemberId,
    ) -> Result<Vec<membership::Member>, PromoteError> {
        match self.promote_as_leader(admin, id).await {
            Err(PromoteError::NotLeader) => {}
            result => return result,
        }
        let forward = async {
            loop {
                let urls = self.leader_urls().await;
                match self.member.forward().promote(urls, id.0, admin.caller().token().map(str::to_owned)).await {
                    Ok(members) => return Ok(members),
                    Err(ForwardError::NotPromoted(reason)) => return Err(PromoteError::Learner(reason)),
                    Err(ForwardError::Retry | ForwardError::HashUnavailable(_)) => {
                        tokio::time::sleep(RETRY_INTERVAL).await
                    }
                }
            }
        };
        // The leader's record lacks the client's address.
        let mut record = Authorizer::new(self.member).audit(admin, Call::new("MemberPromote", Some(id))).await;
        let result = tokio::time::timeout(self.member.limits().timeout, forward).await;
        match &result {
            Ok(Ok(_)) => record.finish(Outcome::Succeeded),
            Ok(Err(error)) => record.finish(Outcome::Failed(Status::from(error.clone()).message())),
            Err(_) => {}
        }
        result.unwrap_or_else(|_| Err(PromoteError::Other(Refused::Timeout.into())))
    }

    /// Promotes a learner if this member is the leader.
    ///
    /// # Errors
    /// [`PromoteError::NotLeader`] if it is not, or the reason the learner cannot be promoted.
    pub async fn promote_as_leader(
        &self,
        admin: &Administrator,
        id: MemberId,
    ) -> Result<Vec<membership::Member>, PromoteError> {
        let result = self.try_promote(admin, id).await;
        self.member.counters().promotions.count(&result);
        result
    }

    async fn try_promote(&self, admin: &Administrator, id: MemberId) -> Result<Vec<membership::Member>, PromoteError> {
        let to_error = |reason| PromoteError::Other(status::status(status::propose_error(reason)));
        let Some(progress) = self.member.driver().progress(id).await.map_err(to_error)? else {
            return Err(PromoteError::NotLeader);
        };
        let Some(matched) = progress.matched else { return Err(PromoteError::Learner(NotPromotable::NotFound)) };
        if !reconfig::is_learner_ready(matched, progress.leader_persisted) {
            return Err(PromoteError::Learner(NotPromotable::NotReady));
        }
        match self.propose_conf_change(admin, id, ProposedChange::Promote).await.map_err(PromoteError::Other)? {
            Ok(members) => Ok(members),
            Err(ChangeRefusal::QuorumRisk(_)) => Err(PromoteError::NotEnoughStarted),
            Err(ChangeRefusal::Rejected(reason)) => Err(reason.into()),
        }
    }

    /// Transfers leadership and waits until the transferee is the leader. Only the current leader accepts this. It
    /// first checkpoints the remaining lease TTLs, so that they survive the transfer.
    ///
    /// # Errors
    /// The status that etcd returns, or the member is stopping.
    pub async fn move_leader(&self, _: &Administrator, transferee: MemberId) -> Result<(), Status> {
        let state = self.member.driver().state();
        if state.leader() != Some(self.member.identity().member) {
            return Err(Refused::NotLeader.into());
        }
        if self.member.store().membership().get(transferee).is_none_or(|member| member.is_learner) {
            return Err(Refused::BadTransferee.into());
        }
        Leases::new(self.member).checkpoint_leases().await;
        self.start_transfer(transferee).await.map_err(status::from_propose_error)?;
        let (mut attempts, mut started) = (1, Instant::now());
        while state.leader() != Some(transferee) {
            if self.member.driver().is_closed() {
                return Err(Refused::Stopped.into());
            }
            // Raft aborts a transfer after one election timeout. Writes get as long again before the next attempt.
            let is_due = 2 * self.election_timeout() <= started.elapsed() && attempts < TRANSFER_ATTEMPTS_MAX;
            let still_leads = state.leader() == Some(self.member.identity().member);
            if is_due && still_leads && self.member.unresponsive_for(transferee).is_none() {
                self.start_transfer(transferee).await.map_err(status::from_propose_error)?;
                attempts += 1;
                started = Instant::now();
            }
            tokio::time::sleep(self.member.store().lease_settings().tick).await;
        }
        Ok(())
    }

    /// Transfers leadership before shutdown, preferably to the longest-connected responsive voter. Best effort, bounded
    /// by the request timeout.
    pub async fn transfer_leadership_on_shutdown(&self) {
        let local_id = self.member.identity().member;
        if self.member.driver().state().leader() != Some(local_id) || self.next_transferee(&[]).is_none() {
            return;
        }
        let result = tokio::select! {
            biased;
            () = self.leadership_lost() => Ok(self.current_leader()),
            result = tokio::time::timeout(self.member.limits().timeout, self.try_transferees()) => result.map(Err),
        };
        match result {
            Ok(Ok(transferee)) => {
                tracing::info!(to = %transferee, hint = "leadership was transferred", "leadership transfer finished")
            }
            Ok(Err(status)) => tracing::warn!(%status, "failed to transfer leadership"),
            Err(_) => tracing::warn!("failed to transfer leadership: timed out"),
        }
    }

    /// Tries each candidate once, because a dead peer counts as connected for seconds. Returns only to give up.
    async fn try_transferees(&self) -> Status {
        Leases::new(self.member).checkpoint_leases().await;
        let (driver, mut tried) = (self.member.driver(), Vec::new());
        while !driver.is_closed() {
            if driver.state().leader() == Some(self.member.identity().member) {
                if let Some(transferee) = self.next_transferee(&tried) {
                    tried.push(transferee);
                    if let Err(reason) = self.start_transfer(transferee).await {
                        return status::from_propose_error(reason);
                    }
                } else if driver.state().store_health().is_halted() {
                    // A halted leader neither renews nor expires leases, so an election is better than waiting.
                    return Refused::Timeout.into();
                }
            }
            // Raft aborts a transfer after this time.
            tokio::time::sleep(self.election_timeout()).await;
        }
        Refused::Stopped.into()
    }

    async fn start_transfer(&self, to: MemberId) -> Result<(), ProposeError> {
        tracing::info!(%to, "leadership transfer starting");
        self.member.driver().transfer(to).await
    }

    fn next_transferee(&self, tried: &[MemberId]) -> Option<MemberId> {
        let voters = reconfig::voters(&self.member.store().membership()).into_iter();
        let others = voters.filter(|id| *id != self.member.identity().member && !tried.contains(id));
        let rank = |id| Some((self.member.unresponsive_for(id), self.member.transport().active_since(id)?, id));
        others.filter_map(rank).min().map(|(.., id)| id)
    }

    fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.member.store().lease_settings().lessor_config.extension)
    }

    /// Waits until another member is the leader, or there has been no leader for an election timeout. In the latter
    /// case no member is left to take over.
    async fn leadership_lost(&self) {
        let mut last_led = Instant::now();
        loop {
            match self.member.driver().state().leader() {
                Some(leader) if leader == self.member.identity().member => last_led = Instant::now(),
                Some(_) => return,
                None if self.election_timeout() <= last_led.elapsed() => return,
                None => {}
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// The current leader, which may differ from the requested transferee.
    fn current_leader(&self) -> Result<MemberId, Status> {
        self.member.driver().state().leader().ok_or_else(|| Refused::NoLeader.into())
    }

    /// The leader's peer URLs. Waits until there is a leader.
    pub(crate) async fn leader_urls(&self) -> Vec<String> {
        loop {
            let leader = self.member.driver().state().leader();
            let urls =
                leader.and_then(|id| self.member.store().membership().get(id).map(|member| member.peer_urls.clone()));
            match urls {
                Some(urls) => return urls,
                None => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// The lowest learner limit of this member and of the connected peers that report one.
    ///
    /// A member does not start with more learners than its own limit allows. The lowest limit is therefore the only one
    /// that is safe while the flag is being changed.
    pub(crate) async fn lowest_learner_limit(&self) -> usize {
        let membership = self.member.store().membership();
        let connected = membership.iter().filter(|peer| self.member.transport().active_since(peer.id).is_some());
        let queries = connected.map(|peer| async move {
            let query = self.member.forward().learner_limit(peer.peer_urls.clone());
            let limit = tokio::time::timeout(LEARNER_LIMIT_TIMEOUT, query).await.ok()?.ok()??;
            Some((limit, peer.id))
        });
        let own_limit = membership.learners_max();
        match join_all(queries).await.into_iter().flatten().min() {
            Some((limit, peer)) if limit < own_limit => {
                let hint = "use the same --max-learners on all members";
                tracing::warn!(%peer, limit, own_limit, hint, "a peer allows fewer learners; using its limit");
                limit
            }
            Some(_) | None => own_limit,
        }
    }

    /// Checks a change against `membership`, as if it were the only one.
    fn check_change(
        &self,
        membership: &Membership,
        id: MemberId,
        change: ProposedChange<'_>,
        learners_max: usize,
    ) -> Result<(), ChangeRefusal> {
        let is_healthy = |id| self.is_healthy(id);
        let is_strict = self.member.limits().strict_reconfig;
        let quorum_check = match change {
            // Even without the strict check, because no member could ever start again.
            ProposedChange::Remove if reconfig::voters(membership) == [id] => Err(QuorumRisk::NotEnoughStarted),
            _ if !is_strict => Ok(()),
            ProposedChange::AddVoter(added) | ProposedChange::AddLearner(added) => {
                reconfig::check_addition(membership, added.is_learner, is_healthy)
            }
            ProposedChange::Remove => {
                let is_down = id != self.member.identity().member && self.member.transport().active_since(id).is_none();
                reconfig::check_removal(membership, id, is_down, is_healthy)
            }
            ProposedChange::Promote if !reconfig::may_promote(membership) => Err(QuorumRisk::NotEnoughStarted),
            ProposedChange::Promote | ProposedChange::Update(_) => Ok(()),
        };
        quorum_check.map_err(ChangeRefusal::QuorumRisk)?;
        if let ProposedChange::AddLearner(added) = change {
            // As in apply, the error for a peer URL that is in use takes precedence.
            let is_duplicate = added.peer_urls.iter().any(|url| membership.has_peer_url(url));
            if !is_duplicate && learners_max <= membership.learners() {
                return Err(ChangeRefusal::Rejected(Rejected::TooManyLearners));
            }
        }
        Ok(())
    }

    async fn change_members(
        &self,
        admin: &Administrator,
        id: MemberId,
        change: ProposedChange<'_>,
    ) -> Result<Vec<membership::Member>, Status> {
        Ok(self.propose_conf_change(admin, id, change).await??)
    }

    /// Checks and proposes a membership change. After the outer error, the change may still be applied.
    async fn propose_conf_change(
        &self,
        admin: &Administrator,
        id: MemberId,
        change: ProposedChange<'_>,
    ) -> Result<Result<Vec<membership::Member>, ChangeRefusal>, Status> {
        let store = self.member.store();
        let mut learners_max = store.membership().learners_max();
        if matches!(change, ProposedChange::AddLearner(_)) {
            learners_max = self.lowest_learner_limit().await;
        }
        let authorizer = Authorizer::new(self.member);
        match self.check_change(&store.membership(), id, change, learners_max) {
            Ok(()) => {}
            // The barriers below need a quorum, and this refusal must also work without one.
            Err(refusal @ ChangeRefusal::QuorumRisk(_)) => {
                let mut record = authorizer.audit(admin, audited_call(id, change)).await;
                record.finish(Outcome::Failed(Status::from(refusal).message()));
                return Ok(Err(refusal));
            }
            // The previous learner may just have been promoted through another member.
            Err(ChangeRefusal::Rejected(_)) => read_barrier(self.member, admin.caller()).await?,
        }
        authorizer.require_admin(admin.caller().clone()).await?;
        let check_and_encode = |ticket| {
            // The index is read first, so that the membership includes every change up to it.
            let checked = Checked { applied: store.applied().index, learners_max };
            self.check_change(&store.membership(), id, change, learners_max)?;
            Ok(checked.encode(ticket, id, &change))
        };
        let mut record = authorizer.audit(admin, audited_call(id, change)).await;
        let applied = match Proposer::new(self.member).propose_change(admin, check_and_encode).await? {
            Ok(applied) => applied,
            Err(refusal) => {
                record.finish(Outcome::Failed(Status::from(refusal).message()));
                return Ok(Err(refusal));
            }
        };
        record.finish(Outcome::Applied(&applied));
        Ok(match applied.reply {
            Ok(Reply::Members(members)) => Ok(members),
            Ok(reply) => unreachable!("unexpected reply to a membership change: {reply:?}"),
            Err(reason) => Err(ChangeRefusal::Rejected(reason)),
        })
    }

    /// Whether this is the local member, or a peer that has been connected long enough.
    fn is_healthy(&self, id: MemberId) -> bool {
        let is_stable = |since: Instant| MIN_CONNECTED_TIME < since.elapsed();
        id == self.member.identity().member || self.member.transport().active_since(id).is_some_and(is_stable)
    }
}

/// Why a membership change had no effect.
#[derive(Clone, Copy, Debug)]
enum ChangeRefusal {
    QuorumRisk(QuorumRisk),
    /// Apply has rejected the change, or would reject it.
    Rejected(Rejected),
}

impl From<ChangeRefusal> for Status {
    fn from(refusal: ChangeRefusal) -> Self {
        match refusal {
            ChangeRefusal::QuorumRisk(QuorumRisk::NotEnoughStarted) => Refused::NotEnoughStarted.into(),
            ChangeRefusal::QuorumRisk(QuorumRisk::Unhealthy) => Refused::Unhealthy.into(),
            ChangeRefusal::Rejected(reason) => status::status(status::rejected(reason)),
        }
    }
}

fn audited_call(id: MemberId, change: ProposedChange<'_>) -> Call {
    let (operation, peer_urls) = match change {
        ProposedChange::AddVoter(member) => ("MemberAdd", member.peer_urls.clone()),
        ProposedChange::AddLearner(member) => ("MemberAddLearner", member.peer_urls.clone()),
        ProposedChange::Update(member) => ("MemberUpdate", member.peer_urls.clone()),
        ProposedChange::Promote => ("MemberPromote", Vec::new()),
        ProposedChange::Remove => ("MemberRemove", Vec::new()),
    };
    Call { operation, member: Some(id), peer_urls }
}

fn parse_peer_urls(urls: &[String]) -> Result<Vec<Url>, Status> {
    let parsed: Result<Vec<Url>, _> = urls.iter().map(|url| Url::parse(url)).collect();
    let mut parsed = parsed.map_err(|_| Status::from(Refused::BadMemberUrls))?;
    if parsed.is_empty() {
        return Err(Refused::BadMemberUrls.into());
    }
    parsed.sort();
    Ok(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_peer_urls_are_rejected() {
        for bad in [&["127.0.0.1"][..], &["http://127.0.0.1:1/path"], &[]] {
            let bad: Vec<String> = bad.iter().map(|&url| url.to_owned()).collect();
            assert!(parse_peer_urls(&bad).is_err(), "{bad:?}");
        }
    }
}
