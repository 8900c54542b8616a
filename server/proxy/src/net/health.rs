//! The health check of a member.

use std::time::Duration;

use detcd_common::status::Refused;
use detcd_proto::etcdserverpb as pb;
use http::HeaderMap;
use tonic::{Code, Status};

pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// Also how long a caller that requires a leader waits for a connection.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);

/// Ordered from worst to best.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Health {
    /// It serves no linearizable reads: it hangs, lags, has no leader or is a learner.
    Down,
    /// It sends clients away, but serves those that insist.
    Sick,
    Healthy,
}

impl Health {
    /// The health after a probe's result.
    pub(super) fn after(self, result: &Result<(), Status>) -> Self {
        let Err(status) = result else { return Self::Healthy };
        match status.code() {
            // A member checks permissions after ReadIndex.
            Code::PermissionDenied | Code::InvalidArgument => Self::Healthy,
            // Avoiding a member that sheds load would overload the others.
            Code::ResourceExhausted => self,
            _ => Self::Down,
        }
    }
}

/// A linearizable read, because a member that applies nothing still serves serializable ones.
pub(super) fn probe() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), keys_only: true, ..Default::default() }
}

/// Allows a sick member to refuse a probe. Without the deadline, it would take the probes for the retries of a client
/// with no other endpoint.
pub(super) fn refusable() -> HeaderMap {
    let mut request = tonic::Request::new(());
    request.set_timeout(TIMEOUT);
    let mut headers = request.into_parts().0.into_headers();
    headers.insert("client-api-version", http::HeaderValue::from_static("3.7"));
    headers
}

pub(super) fn is_refusal(status: &Status) -> bool {
    status.message() == Status::from(Refused::Diverted).message()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denial_proves_health_and_shedding_proves_nothing() {
        let after = |code| [Health::Down, Health::Healthy].map(|health| health.after(&Err(Status::new(code, ""))));
        assert_eq!(after(Code::InvalidArgument), [Health::Healthy; 2]);
        assert_eq!(after(Code::ResourceExhausted), [Health::Down, Health::Healthy]);
        assert_eq!(after(Code::Unavailable), [Health::Down; 2]);
    }
}
