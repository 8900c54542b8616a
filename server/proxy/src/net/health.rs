//! The health check of a member.

use std::time::Duration;

use detcd_common::status::HEALTH_PROBE_KEY;
use detcd_proto::etcdserverpb as pb;
use http::HeaderMap;
use tonic::{Code, Status};

pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// Also how long a caller that requires a leader waits for a connection.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);
/// A member recovers only with a faster read. Otherwise, members that are all slow would take turns at being healthy.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Ordered from worst to best.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Health {
    /// It hangs, has no leader or is a learner.
    Down,
    /// It responds, but its linearizable reads are slow, or it sends clients away.
    Sick,
    Healthy,
}

impl Health {
    pub(super) fn probe_timeout(self) -> Duration {
        if self == Self::Healthy { TIMEOUT } else { RECOVERY_TIMEOUT }
    }

    /// The health of a member that responds, after a probe's result.
    pub(super) fn after(self, result: &Result<(), Status>) -> Self {
        let Err(status) = result else { return Self::Healthy };
        match status.code() {
            // A member checks permissions after ReadIndex.
            Code::PermissionDenied | Code::InvalidArgument => Self::Healthy,
            // Avoiding a member that sheds load would overload the others.
            Code::ResourceExhausted => self.max(Self::Sick),
            _ => Self::Sick,
        }
    }
}

/// A linearizable read, because a member that applies nothing still serves serializable ones.
pub(super) fn probe() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), keys_only: true, ..Default::default() }
}

/// Asks a sick member to refuse a probe, but to keep the connection. An earlier release needs the Go client's header
/// for that, and a deadline, without which it would take the probes for the retries of a client with no other endpoint.
pub(super) fn refusable() -> HeaderMap {
    let mut request = tonic::Request::new(());
    request.set_timeout(TIMEOUT);
    let mut headers = request.into_parts().0.into_headers();
    headers.insert("client-api-version", http::HeaderValue::from_static("3.7"));
    headers.insert(HEALTH_PROBE_KEY, http::HeaderValue::from_static("true"));
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denial_proves_health_and_shedding_proves_nothing() {
        let after = |code| [Health::Down, Health::Healthy].map(|health| health.after(&Err(Status::new(code, ""))));
        assert_eq!(after(Code::InvalidArgument), [Health::Healthy; 2]);
        assert_eq!(after(Code::ResourceExhausted), [Health::Sick, Health::Healthy]);
        assert_eq!(after(Code::Unavailable), [Health::Sick; 2]);
    }
}
