//! Delays a member's first readiness until its peers have reached it.
//!
//! A restarted pod has a new address, and its peers' DNS cache has the old one. It works meanwhile, over the
//! connections that it opens. But if a rolling upgrade then stops the next pod, these two cannot reach each other.

use std::sync::atomic::Ordering;
use std::time::Duration;

use detcd_io::store::backend::Backend;

use crate::context::ServerContext;
use crate::task;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for this member's own dials, which show who is running.
const POLLS_MIN: u32 = 2;
/// Two minutes. A peer with a broken resolver must not keep a working member out of service.
const POLLS_MAX: u32 = 480;

pub fn delay_readiness<B: Backend>(member: ServerContext<B>) {
    member.driver().state().awaits_peers.store(true, Ordering::Relaxed);
    task::spawn(async move {
        let transport = member.transport();
        let mut polls = 0;
        while !member.driver().is_closed() {
            tokio::time::sleep(POLL_INTERVAL).await;
            polls += u32::from(member.driver().state().leader().is_some());
            let membership = member.store().membership();
            match membership
                .iter()
                .find(|peer| transport.active_since(peer.id).is_some() && !transport.is_dialed_by(peer.id))
            {
                None if POLLS_MIN < polls => break,
                Some(peer) if POLLS_MAX <= polls => {
                    let hint = "check its DNS and the firewall";
                    tracing::warn!(peer = peer.name, hint, "a running peer cannot connect to this member");
                    break;
                }
                _ => {}
            }
        }
        member.driver().state().awaits_peers.store(false, Ordering::Relaxed);
    });
}
