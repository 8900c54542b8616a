//! A member with a slow disk loses power as soon as a peer has applied its attributes, and the third member fails for
//! good. The member must not take itself for wiped, because the peer needs its vote.

use std::time::Duration;

use super::members::Cluster;
use super::sweep::scenario;
use crate::check::{Invariant, Violation};
use crate::machine::Crash;
use crate::member::operator_commands::DesiredState;
use crate::record::{Recorder, Trace, TraceOutput};
use crate::scenario::options::Options;
use crate::supervise::{Members as _, run_on_thread};

const SLOW: usize = 0;
const PEER: usize = 1;
const LOST: usize = 2;

/// # Errors
/// An invariant was violated.
pub fn run_scenario(seed: u64) -> Result<(), Violation> {
    run_on_thread(seed, move || async move {
        let options = Options { seed, ..scenario() };
        let mut cluster = Cluster::new(&options, None, &Trace::new(TraceOutput::Discard), &Recorder::default());
        let net = cluster.net.clone();
        wait_until(&mut cluster, "the member starts", || net.server_at(SLOW).is_some()).await?;
        cluster.worlds[SLOW].machine().lock().faults.sync_millis = 300;
        let is_published = || {
            let Some((peer, _)) = net.server_at(PEER) else { return false };
            peer.store().membership().get(net.id_at(SLOW)).is_some_and(|member| !member.client_urls.is_empty())
        };
        wait_until(&mut cluster, "the member is published", is_published).await?;

        for slot in [SLOW, LOST] {
            cluster.worlds[slot].desired_state = DesiredState::Idle;
            cluster.worlds[slot].crash(Crash::PowerCut).await;
        }
        let term = |slot| net.server_at(slot).map(|(member, _)| member.driver().state().applied_term());
        let old_term = term(PEER);
        // If the peer is the leader, it steps down meanwhile.
        cluster.run_for(Duration::from_secs(5)).await?;
        cluster.clear_faults();
        cluster.worlds[SLOW].desired_state = DesiredState::Running;
        wait_until(&mut cluster, "the two members elect a leader", || old_term < term(PEER)).await
    })?
}

async fn wait_until(cluster: &mut Cluster, goal: &str, is_done: impl Fn() -> bool) -> Result<(), Violation> {
    for _ in 0..3000 {
        if is_done() {
            return Ok(());
        }
        cluster.run_for(Duration::from_millis(10)).await?;
    }
    Err(Violation::new(Invariant::Progress, format!("timed out waiting until {goal}")))
}
