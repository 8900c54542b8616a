//! Remembers for a few seconds how each connection has loaded the member.
//!
//! The write queue alone cannot tell: a flooding connection has no waiting writes while its requests are shed or
//! unread.

use alloc::collections::BTreeMap;
use core::net::SocketAddr;
use core::time::Duration;

/// A sustained overload sheds requests more often than this, so a longer gap ends the shedding.
const SHEDDING_HOLD: Duration = Duration::from_secs(1);
/// Longer than the pauses of a flood whose requests time out together.
const HEAVY_HOLD: Duration = Duration::from_secs(3);
/// Further connections count as light.
const CONNECTIONS_MAX: usize = 4_096;

#[derive(Clone, Copy, Debug, Default)]
struct History {
    sheds_until: Duration,
    heavy_until: Duration,
    /// The value of `heavy_until` when a write last failed before it was proposed.
    floods_until: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Connections {
    histories: BTreeMap<SocketAddr, History>,
    prune_at: Duration,
    /// The latest among the histories.
    heavy_until: Duration,
}

impl Connections {
    /// Shedding is per connection, because one client's short deadlines are no reason to reject another's requests.
    pub(super) fn is_shedding(&self, now: Duration, connection: SocketAddr) -> bool {
        now < self.history(connection).sheds_until
    }

    pub(super) fn is_heavy(&self, now: Duration, connection: SocketAddr) -> bool {
        now < self.history(connection).heavy_until
    }

    pub(super) fn is_any_heavy(&self, now: Duration) -> bool {
        now < self.heavy_until
    }

    /// Whether the connection is heavy, and has sent more than could be served.
    pub(super) fn is_flooding(&self, now: Duration, connection: SocketAddr) -> bool {
        now < self.history(connection).floods_until
    }

    pub(super) fn on_heavy(&mut self, now: Duration, connection: SocketAddr) {
        let Some(history) = self.entry(now, connection) else { return };
        history.heavy_until = now + HEAVY_HOLD;
        self.heavy_until = now + HEAVY_HOLD;
    }

    pub(super) fn on_shed(&mut self, now: Duration, connection: SocketAddr) {
        let Some(history) = self.entry(now, connection) else { return };
        history.sheds_until = now + SHEDDING_HOLD;
        history.floods_until = history.heavy_until;
    }

    /// A caller has left while its write waited.
    pub(super) fn on_gave_up(&mut self, connection: SocketAddr) {
        if let Some(history) = self.histories.get_mut(&connection) {
            history.floods_until = history.heavy_until;
        }
    }

    fn history(&self, connection: SocketAddr) -> History {
        self.histories.get(&connection).copied().unwrap_or_default()
    }

    fn entry(&mut self, now: Duration, connection: SocketAddr) -> Option<&mut History> {
        if self.prune_at <= now {
            self.prune_at = now + HEAVY_HOLD;
            self.histories.retain(|_, history| now < history.sheds_until.max(history.heavy_until));
        }
        assert!(self.histories.len() <= CONNECTIONS_MAX);
        let has_space = self.histories.len() < CONNECTIONS_MAX || self.histories.contains_key(&connection);
        has_space.then(|| self.histories.entry(connection).or_default())
    }
}
