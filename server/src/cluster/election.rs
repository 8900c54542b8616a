//! The first election after a start, which need not wait as long as later ones (`--initial-election-tick-advance`).
//!
//! A member waits for a leader before it stands for election. Right after a start nobody may lead, and that shows soon: a leader speaks at every tick. So once a member is connected to a majority, all
//! ticks but two are taken off that wait, as in etcd. Of those who are connected, the one with the smallest id asks for votes at once: so there is one candidate, and not several who split the votes.
//! If somebody leads after all, a question before the campaign (pre-vote) is refused and disturbs nobody.

use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_io::store::backend::Backend;

use crate::cluster::membership::voters;
use crate::config::Raft;
use crate::context::ServerContext;

/// Between two looks at who is connected.
const LOOK: Duration = Duration::from_millis(20);

/// What is left of the wait: a leader speaks within one tick.
const TICKS_LEFT: u64 = 2;

/// Shortens the wait for the first leader once a majority is connected. Ends when there is a leader, or with the member.
pub async fn advance<B: Backend>(member: &ServerContext<B>, raft: Raft) {
    let driver = member.driver();
    while driver.gauges().leader().is_none() && !driver.is_closed() {
        if let Some(first) = first_of_majority(member) {
            let is_first = raft.pre_vote && first == member.identity().member;
            // No wait is as long as two election timeouts.
            let ticks = if is_first { 2 * raft.election_ticks } else { raft.election_ticks.saturating_sub(TICKS_LEFT) };
            if driver.advance_election(u32::try_from(ticks).unwrap_or(u32::MAX)).await.is_ok() {
                tracing::info!(ticks, "connected to a majority; shortening the first wait for a leader");
                return;
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// The smallest id of the voters that are connected, this one among them, if they are more than half of all.
fn first_of_majority<B: Backend>(member: &ServerContext<B>) -> Option<MemberId> {
    let (own, voters) = (member.identity().member, voters(&member.store().membership()));
    let is_here = |id: &MemberId| *id == own || member.transport().active_since(*id).is_some();
    let here = || voters.iter().copied().filter(is_here);
    here().min().filter(|_| voters.len() / 2 < here().count())
}
