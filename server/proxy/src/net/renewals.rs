//! Pipelines the renewals of a client's keep-alive stream, and responds in request order.
//!
//! A client counts a TTL from the response. A renewal that has waited behind a slow one is therefore repeated, as on a
//! member.

use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use tokio::task::coop::unconstrained;
use tokio::time::sleep;
use tonic::Status;

/// A renewal that has waited longer is repeated. It is well above the pause between two shared renewals of a lease.
const WAIT_MAX: Duration = Duration::from_millis(250);

type Renewed = Result<pb::LeaseKeepAliveResponse, Status>;

/// Runs up to `in_flight_max` renewals at once, and as many repetitions. Each request comes with a slot that is held
/// until its response.
pub(super) fn in_order<S, F: Future<Output = Renewed>>(
    requests: impl Stream<Item = (Result<pb::LeaseKeepAliveRequest, Status>, S)>,
    in_flight_max: usize,
    renew: impl Fn(i64) -> F + Clone,
) -> impl Stream<Item = Renewed> {
    let repeat = renew.clone();
    let first_attempts = requests.map(move |(request, slot)| {
        let renewal = request.map(|request| (request.id, renew(request.id)));
        async move {
            let (id, renewal) = renewal?;
            let response = renewal.await?;
            Ok::<_, Status>((id, response, sleep(WAIT_MAX), slot))
        }
    });
    let responses = first_attempts.buffered(in_flight_max).map(move |result| {
        let repeat = repeat.clone();
        async move {
            let (id, response, wait_timer, _slot) = result?;
            let has_waited = unconstrained(wait_timer).now_or_never().is_some();
            if 0 < response.ttl && has_waited { repeat(id).await } else { Ok(response) }
        }
    });
    responses.buffered(in_flight_max)
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn renewal_that_waited_behind_a_slow_one_is_repeated() {
        const SLOW: i64 = 2;
        let start = tokio::time::Instant::now();
        // The TTL shows in which second the lease was renewed.
        let renew = |id| async move {
            sleep(Duration::from_millis(if id == SLOW { 3_000 } else { 600 })).await;
            Ok(pb::LeaseKeepAliveResponse { header: None, id, ttl: 100 + start.elapsed().as_secs().cast_signed() })
        };
        let requests = stream::iter([1, SLOW, 3, 4].map(|id| (Ok(pb::LeaseKeepAliveRequest { id }), ())));
        let responses = in_order(requests, 8, renew).map(|response| response.map(|r| (r.id, r.ttl)).unwrap());
        assert_eq!(responses.collect::<Vec<_>>().await, [(1, 100), (SLOW, 103), (3, 103), (4, 103)]);
    }
}
