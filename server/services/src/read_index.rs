//! The barrier before a linearizable read.

use crate::context::ServerContext;
use crate::request::caller::Caller;
use crate::request::overload;
use crate::request::timeline::Phase;
use detcd_common::status::{self, Refused};
use detcd_core::raft::Refusal;
use detcd_io::handle::ProposeError;
use detcd_io::store::backend::Backend;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::Status;

/// The retry interval for a request that found no leader.
pub(crate) const LEADER_POLL: Duration = Duration::from_millis(50);

/// Waits until the local store has applied everything that was committed at the time of the call (ReadIndex).
///
/// # Errors
/// There was no leader within the request timeout, or the leader changed.
pub async fn read_barrier<B: Backend>(member: &ServerContext<B>, caller: &Caller) -> Result<(), Status> {
    wait_for_read_index(member, caller, |reason| reason == ProposeError::Refused(Refusal::NoLeader)).await
}

/// Like [`read_barrier`], but tries again if the leader changes. For a barrier before a write: clients do not retry
/// writes, and the write alone would have waited for the next leader.
pub(crate) async fn read_barrier_across_leaders<B: Backend>(
    member: &ServerContext<B>,
    caller: &Caller,
) -> Result<(), Status> {
    let is_retried = |reason| {
        matches!(
            reason,
            ProposeError::LeaderChanged | ProposeError::Refused(Refusal::NoLeader | Refusal::LeaderChanged)
        )
    };
    wait_for_read_index(member, caller, is_retried).await
}

/// Tries a barrier for at most `timeout`, and returns whether it succeeded. For a request that is also served without a
/// quorum.
pub(crate) async fn try_read_barrier<B: Backend>(member: &ServerContext<B>, timeout: Duration) -> bool {
    let barrier = async {
        while member.driver().read_barrier().await.is_err() {
            tokio::time::sleep(LEADER_POLL).await;
        }
    };
    tokio::time::timeout(timeout, barrier).await.is_ok()
}

async fn wait_for_read_index<B: Backend>(
    member: &ServerContext<B>,
    caller: &Caller,
    is_retried: fn(ProposeError) -> bool,
) -> Result<(), Status> {
    caller.enter(Phase::Unanswered);
    let read_index = async {
        loop {
            match overload::retry(|| member.driver().read_barrier()).await {
                Err(reason) if is_retried(reason) => tokio::time::sleep(LEADER_POLL).await,
                result => return result,
            }
        }
    };
    let result = match tokio::time::timeout(member.limits().timeout, read_index).await {
        Ok(Ok(times)) => {
            if let Some(timeline) = &caller.timeline {
                timeline.on_readable(times);
            }
            Ok(())
        }
        Ok(Err(reason)) => Err(status::status(status::propose_error(reason))),
        Err(_) => {
            member.driver().counters().slow_reads.fetch_add(1, Ordering::Relaxed);
            return Err(Refused::Timeout.into());
        }
    };
    result.inspect_err(|_| {
        member.counters().reads_failed.fetch_add(1, Ordering::Relaxed);
    })
}
