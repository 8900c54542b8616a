//! Holds compactions by the rules of [`detcd_core::health::moving_watches`].

use std::time::Duration;

use detcd_core::health::moving_watches::{MovingWatches, Timeouts};
use detcd_core::ids::MemberId;
use detcd_core::policy::Policy;
use detcd_io::clock::Instant;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::poll::poll;
use crate::context::ServerContext;

const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Holds compactions for as long as it exists.
struct Holder<'a, B: Backend>(&'a Store<B>);

impl<B: Backend> Drop for Holder<'_, B> {
    fn drop(&mut self) {
        self.0.stop_holding_compactions();
    }
}

/// Holds each compaction until it overtakes no watch that is about to leave a stalled member. Never returns.
pub(super) async fn hold_compactions<B: Backend>(member: &ServerContext<B>) {
    if !member.driver().state().policies().is_enabled(Policy::ClientDiversion) {
        return std::future::pending().await;
    }
    let store = member.store();
    store.start_holding_compactions();
    let _holder = Holder(store);
    loop {
        let revision = store.held_compaction().await;
        let peers = member.diverter().with_moving_watches(|watches| watches.peers_at_risk(revision));
        let waits = join_all(peers.into_iter().map(|id| wait_for_peer(member, id, revision)));
        // After the limit, the revision is too old for any moving watch.
        let _ = timeout(timeouts(member).hold, waits).await;
        let arrivals_ended = async {
            while store.compacted_for_watchers() < revision && member.diverter().are_watchers_arriving() {
                sleep(RECHECK_INTERVAL).await;
            }
        };
        let _ = timeout(timeouts(member).arrivals, arrivals_ended).await;
        store.release_compaction(revision);
    }
}

async fn wait_for_peer<B: Backend>(member: &ServerContext<B>, id: MemberId, revision: i64) {
    let is_safe = async || {
        let (_, response) = poll(member, id, 0).await;
        member.diverter().with_moving_watches(|watches| watches.is_safe(revision, response))
    };
    let confirmed = async {
        if is_safe().await {
            return;
        }
        loop {
            sleep(RECHECK_INTERVAL).await;
            if is_safe().await {
                // The peer may have ended its watches just before it recovered.
                return sleep(timeouts(member).reopen).await;
            }
        }
    };
    let risk_passed = async {
        while member.diverter().with_moving_watches(|watches| watches.peers_at_risk(revision)).contains(&id) {
            sleep(RECHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = risk_passed => {}
        () = confirmed => {}
    }
}

/// Lets a hold end if it is about to, so that a healthy cluster cancels a watch at a compacted revision as etcd does.
/// A watcher that still needs the hold afterwards prolongs it.
pub(crate) async fn wait_before_watching<B: Backend>(member: &ServerContext<B>, start_revision: i64) {
    if start_revision <= 0 {
        return;
    }
    let store = member.store();
    let compacted = store.compacted();
    // At the compacted revision itself, the hold decides whether events have previous values.
    if start_revision <= compacted
        && let Some(since) = store.compaction_held_since()
    {
        let remaining = timeouts(member).confirmation.saturating_sub(since.elapsed());
        let _ = timeout(remaining, store.compaction_released(compacted)).await;
        if (store.compacted_for_watchers()..compacted).contains(&start_revision) {
            member.diverter().on_watcher_arrived();
        }
    }
}

/// Ends the hold on the applied compactions in time for a client that waits for their rows to be removed.
pub(crate) async fn limit_hold<B: Backend>(
    member: &ServerContext<B>,
    arrived: Instant,
    request_timeout: Option<Duration>,
) {
    let store = member.store();
    let remaining = timeouts(member).physical_hold(request_timeout).saturating_sub(arrived.elapsed());
    let revision = store.compacted();
    let _ = timeout(remaining, store.compaction_released(revision)).await;
    store.release_compaction(revision);
}

fn timeouts<B: Backend>(member: &ServerContext<B>) -> Timeouts {
    member.diverter().with_moving_watches(MovingWatches::timeouts)
}
