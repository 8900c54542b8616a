//! What a member knows of its peers and of the time: their releases and clocks, and when each revision was current.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use detcd_core::backup::clock::{AgreedTime, Reading, agreed_time};
use detcd_core::backup::record::Format;
use detcd_core::backup::status::PeerReport;
use detcd_core::backup::times::RecentTimes;
use detcd_core::ids::MemberId;
use detcd_core::membership::Membership;
use detcd_io::clock::Instant;
use futures_util::future::{BoxFuture, join_all};
use tokio::time::timeout;

const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Fetches the report of the peer at these URLs.
pub type QueryPeer = Box<dyn Fn(Vec<String>) -> BoxFuture<'static, Option<PeerReport>> + Send + Sync>;
/// Returns the member's Unix time in milliseconds.
pub type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// The last response of a peer. It stays valid while the peer is down.
#[derive(Clone, Copy, Default)]
struct Peer {
    format: Option<Format>,
    encrypts: bool,
    clock: Option<Reading>,
}

pub struct Survey {
    pub(crate) member: MemberId,
    query_peer: QueryPeer,
    pub(crate) wall_clock: WallClock,
    started: Instant,
    peers: Mutex<BTreeMap<MemberId, Peer>>,
    pub(crate) storage_clock: Mutex<Option<Reading>>,
    pub(crate) times: Mutex<RecentTimes>,
}

/// Only the futures of one task share these locks.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Survey {
    #[must_use]
    pub fn new(member: MemberId, query_peer: QueryPeer, wall_clock: WallClock) -> Self {
        let (peers, storage_clock, times) = Default::default();
        Self { member, query_peer, wall_clock, started: Instant::now(), peers, storage_clock, times }
    }

    /// Monotonic.
    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the reports of the selected peers that respond.
    pub(crate) async fn poll(
        &self,
        membership: &Membership,
        is_selected: impl Fn(MemberId) -> bool,
    ) -> Vec<PeerReport> {
        lock(&self.peers).retain(|id, _| membership.iter().any(|peer| peer.id == *id));
        let mut queries = Vec::new();
        for peer in membership.iter().filter(|peer| peer.id != self.member) {
            lock(&self.peers).entry(peer.id).or_default();
            queries.extend(is_selected(peer.id).then(|| self.query(peer.id, peer.peer_urls.clone())));
        }
        join_all(queries).await.into_iter().flatten().collect()
    }

    async fn query(&self, id: MemberId, urls: Vec<String>) -> Option<PeerReport> {
        let sent = self.now();
        let report = timeout(PEER_TIMEOUT, (self.query_peer)(urls)).await.ok()??;
        let peer = Peer {
            format: Some(if report.details.is_some() { Format::V2 } else { Format::V1 }),
            encrypts: report.details.is_some_and(|details| details.encrypts),
            clock: report.details.map(|details| Reading { millis: details.wall_millis, sent, received: self.now() }),
        };
        lock(&self.peers).insert(id, peer);
        Some(report)
    }

    pub(crate) fn formats(&self) -> Vec<Option<Format>> {
        lock(&self.peers).values().map(|peer| peer.format).collect()
    }

    pub(crate) fn has_encrypting_peer(&self) -> bool {
        lock(&self.peers).values().any(|peer| peer.encrypts)
    }

    pub(crate) fn time(&self) -> AgreedTime {
        self.check((self.wall_clock)())
    }

    /// The agreed time less the member's own.
    pub(crate) fn correction_millis(&self) -> i64 {
        let wall_millis = (self.wall_clock)();
        self.check(wall_millis).millis.wrapping_sub(wall_millis).cast_signed()
    }

    fn check(&self, wall_millis: u64) -> AgreedTime {
        let storage = *lock(&self.storage_clock);
        let clocks: Vec<Reading> = lock(&self.peers).values().filter_map(|peer| peer.clock).collect();
        agreed_time(self.now(), wall_millis, &clocks, storage)
    }
}
