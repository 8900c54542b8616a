//! Refused reconnects, which trigger fast failover. They come from members that exited and from live ones.

use std::time::Duration;

use super::{Net, Packet, Payload};
use crate::random::chance;
use crate::record::leases::now;

/// Per-mille chance that peers are refused. Otherwise the fault is silent, like a power failure or dropped packets.
const REFUSAL_CHANCE: u64 = 600;
/// Per-mille chance that a peer notices late, and the maximum delay.
const LATE_CHANCE: u64 = 300;
const LATE_MILLIS_MAX: u64 = 200;

impl Net {
    /// May refuse the peers that can reach the exiting member at `slot`.
    pub(super) fn refuse_after_exit(&self, slot: usize) {
        let links = (0..self.slot_count()).filter(|peer| *peer != slot).map(|peer| (slot, peer));
        let links: Vec<_> = links.filter(|link| !self.lock().blocked_links.contains(link)).collect();
        self.maybe_refuse(&links);
    }

    /// May reset these `(from, to)` links and refuse the reconnect of `to`, as a rejecting firewall does.
    pub fn maybe_refuse(&self, links: &[(usize, usize)]) {
        let mut inner = self.lock();
        if !chance(&mut inner.rng, REFUSAL_CHANCE) {
            return;
        }
        inner.trace.log(|| format!("refused: {links:?}"));
        for &(from, to) in links {
            if inner.sockets[from].inbox.is_none() || inner.sockets[to].inbox.is_none() {
                continue;
            }
            let mut due = now().max(inner.links[from][to].last_arrival) + inner.draw_delay();
            if chance(&mut inner.rng, LATE_CHANCE) {
                due += Duration::from_millis(inner.rng.draw(1, LATE_MILLIS_MAX));
            }
            let (local, payload) = (inner.endpoint(to), Payload::Refused(inner.sockets[from].id));
            inner.enqueue(Packet { from: local, to: local, payload, number: 0 }, due);
        }
        self.wake(inner);
    }
}
