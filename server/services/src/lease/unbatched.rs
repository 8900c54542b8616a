//! Renews a batch of leases with etcd's protocol, which has one request per lease.

use std::sync::atomic::{AtomicUsize, Ordering};

use detcd_core::ids::LeaseId;
use detcd_io::clock::Instant;
use futures_util::future::join_all;

use super::RENEWAL_AGE_MAX;
use crate::peers::forward::ForwardFuture;
use crate::peers::renewals::Ttls;

/// Calls `renew` for each lease, on up to `connections` at once. A connection stops at its first error.
///
/// The results return together, but etcd can hold one request for seconds, for example while it revokes that lease.
/// The renewals that had to wait for such a request are repeated once, because a client counts the TTL from the
/// response.
pub(super) async fn renew_each(
    ids: &[LeaseId],
    connections: usize,
    renew: impl Fn(LeaseId) -> ForwardFuture<Option<i64>>,
) -> Ttls {
    let mut ttls = vec![None; ids.len()];
    let mut indexes: Vec<usize> = (0..ids.len()).collect();
    for is_repetition in [false, true] {
        let next = AtomicUsize::new(0);
        // A request follows the previous one at once, so it gets that connection back from the pool.
        let run_connection = |_| async {
            let mut results = Vec::new();
            while let Some(&index) = indexes.get(next.fetch_add(1, Ordering::Relaxed))
                && let Ok(ttl) = renew(ids[index]).await
            {
                results.push((index, ttl.unwrap_or(0), Instant::now()));
            }
            (results, Instant::now())
        };
        let finished = join_all((0..connections).map(run_connection)).await;
        let now = Instant::now();
        let is_old = |at: Instant| at + RENEWAL_AGE_MAX < now;
        // A large batch takes many round trips, but without a slow request its connections end together.
        let has_waited = finished.iter().any(|(_, ended_at)| is_old(*ended_at));
        indexes.clear();
        for (index, ttl, renewed_at) in finished.into_iter().flat_map(|(results, _)| results) {
            if has_waited && !is_repetition && 0 < ttl && is_old(renewed_at) {
                indexes.push(index);
            } else {
                ttls[index] = Some(ttl);
            }
        }
    }
    ttls
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use std::time::Duration;

    use super::*;

    const BEING_REVOKED: LeaseId = LeaseId(0);

    /// Renews on two connections. A TTL shows in which second its lease was renewed.
    async fn ttls_of(ids: &[LeaseId]) -> Ttls {
        let start = Instant::now();
        let renew = |id| -> ForwardFuture<Option<i64>> {
            Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(if id == BEING_REVOKED { 3_000 } else { 600 })).await;
                Ok((id != BEING_REVOKED).then(|| 100 + start.elapsed().as_secs().cast_signed()))
            })
        };
        renew_each(ids, 2, renew).await
    }

    #[tokio::test(start_paused = true)]
    async fn renewals_are_repeated_only_after_a_slow_request() {
        assert_eq!(ttls_of(&[1, 2, 3, 4].map(LeaseId)).await, [100, 100, 101, 101].map(Some));
        assert_eq!(ttls_of(&[1, 0, 3].map(LeaseId)).await, [103, 0, 103].map(Some));
    }
}
