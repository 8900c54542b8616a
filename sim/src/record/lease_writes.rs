//! Lease grants and revokes, ordered by the same event counter as the KV operations of a history.

use tonic::{Code, Status};

use crate::record::Recorder;

/// One lease grant or revoke by a client.
#[derive(Clone, Debug)]
pub struct LeaseWrite {
    pub client: u64,
    pub request: LeaseRequest,
    /// The event number at which the request was sent.
    pub invoked: u64,
    /// The event number at which the request completed.
    pub completed: u64,
    /// The revision in the response header, or the error.
    pub result: Result<i64, Status>,
}

/// A request, with its lease id.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum LeaseRequest {
    /// `LeaseGrant`.
    Grant(i64),
    /// `LeaseRevoke`.
    Revoke(i64),
}

impl LeaseWrite {
    /// Whether the entry was applied and the lease did not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.result.as_ref().is_err_and(|status| status.code() == Code::NotFound)
    }
}

impl Recorder {
    /// Records the completion of a request that was sent at event `invoked`.
    pub fn end_lease_write(&self, client: u64, request: LeaseRequest, invoked: u64, result: Result<i64, Status>) {
        let mut history = self.history();
        let completed = history.complete(invoked);
        history.lease_writes.push(LeaseWrite { client, request, invoked, completed, result });
    }
}
