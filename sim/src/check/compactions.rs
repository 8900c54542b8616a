//! Checks how compactions affect reads of past revisions.
//!
//! - Once a compaction is acknowledged, no read returns an older revision.
//! - Before a compaction is requested, no read is rejected because of it.
//! - `HashKV` covers the rows that etcd's rules keep, regardless of which rows are still physically present.

use std::collections::BTreeMap;
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use pb::request_op::Request;
use pb::response_op::Response;

use super::rows::{KeepMode, Rows};
use crate::record::{History, KvRequest, KvResponse, Operation, Outcome, revision_of};

/// The error for a request at a compacted revision.
pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// Every compaction that may have happened.
#[derive(Debug, Default)]
pub struct Compactions {
    /// Client compactions: the invocation event, the completion event if acknowledged, and the revision.
    requested: Vec<(u64, Option<u64>, i64)>,
    /// Set if periodic auto-compaction is enabled.
    periodic: Option<PeriodicCompaction>,
}

/// Periodic auto-compaction: revisions within the retention period stay, and much older ones must be compacted.
#[derive(Debug)]
struct PeriodicCompaction {
    retention: Duration,
    /// The revisions of all compactions in the Raft log.
    logged: Vec<i64>,
    /// For some revisions, the earliest time at which they can have existed: the latest send time of any put up to that
    /// revision.
    earliest_times: BTreeMap<i64, Duration>,
}

impl Compactions {
    /// Collects the compactions that clients requested in `history`.
    #[must_use]
    pub fn from_history(history: &History) -> Self {
        let mut requested = Vec::new();
        for operation in &history.operations {
            let KvRequest::Compact(request) = &operation.request else { continue };
            match operation.outcome {
                Outcome::Success(_) => requested.push((operation.invoked, Some(operation.completed), request.revision)),
                Outcome::Uncertain(_) => requested.push((operation.invoked, None, request.revision)),
                Outcome::Rejected(..) | Outcome::Refused(_) => {}
            }
        }
        Self { requested, periodic: None }
    }

    /// Adds periodic auto-compaction, unless `retention` is zero. `logged` holds the revisions of all compactions in
    /// the Raft log.
    #[must_use]
    pub fn with_periodic(self, retention: Duration, logged: &[i64], history: &History) -> Self {
        if retention.is_zero() {
            return self;
        }
        let puts = history.operations.iter().filter_map(|operation| match &operation.outcome {
            Outcome::Success(response @ KvResponse::Put(_)) => Some((revision_of(response), operation.sent)),
            _ => None,
        });
        let mut earliest_times: BTreeMap<i64, Duration> = puts.collect();
        let mut latest = Duration::ZERO;
        for sent in earliest_times.values_mut() {
            latest = latest.max(*sent);
            *sent = latest;
        }
        Self { periodic: Some(PeriodicCompaction { retention, logged: logged.to_vec(), earliest_times }), ..self }
    }

    /// Checks that periodic compaction made progress. If the quiet period lasted at least four retention periods, all
    /// revisions from before it must be compacted.
    ///
    /// # Errors
    /// An old revision was not compacted.
    pub fn check_retention(&self, history: &History, healed: u64, quiet_duration: Duration) -> Result<(), String> {
        let Some(PeriodicCompaction { retention, logged, .. }) = &self.periodic else { return Ok(()) };
        if quiet_duration < *retention * 4 {
            return Ok(());
        }
        let earlier_operations = history.operations.iter().filter(|operation| operation.completed < healed);
        let old_revisions = earlier_operations.filter_map(|operation| match &operation.outcome {
            Outcome::Success(response) => Some(revision_of(response)),
            _ => None,
        });
        let old = old_revisions.max().unwrap_or(0);
        let compacted = logged.iter().max().copied().unwrap_or(-1);
        if old <= compacted {
            return Ok(());
        }
        Err(format!(
            "revision {old} is older than {quiet_duration:?}, but compacted only to {compacted} (retention {retention:?})"
        ))
    }

    /// Checks one operation against the compactions.
    ///
    /// # Errors
    /// A description of the violation.
    pub fn check(&self, operation: &Operation, rows: &Rows) -> Result<(), String> {
        match &operation.outcome {
            Outcome::Success(response) => self.check_response(operation, response, rows),
            Outcome::Rejected(_, text) if text == COMPACTED => {
                let mut revisions = Vec::new();
                let mut is_negative_compaction = false;
                match &operation.request {
                    // The current revision is never compacted, but a compaction may overtake a stream that reads it.
                    KvRequest::Range(request) if request.revision <= 0 => {}
                    KvRequest::Range(request) | KvRequest::Stream(request) => revisions.push(request.revision),
                    KvRequest::Txn(request) => collect_requested_revisions(request, &mut revisions),
                    KvRequest::HashKv(request) if request.revision == 0 => {}
                    KvRequest::HashKv(request) => revisions.push(request.revision),
                    KvRequest::Compact(request) => {
                        // A compaction at the same revision also rejects it, as does the initial compacted revision of
                        // -1.
                        revisions.push(request.revision - 1);
                        is_negative_compaction = request.revision < 0;
                    }
                    KvRequest::Put(_) | KvRequest::Delete(_) => {}
                }
                let may_be_compacted = revisions.iter().any(|revision| self.may_be_compacted(*revision, operation));
                if may_be_compacted || is_negative_compaction {
                    Ok(())
                } else {
                    Err("rejected as compacted, but no compaction explains it".to_owned())
                }
            }
            Outcome::Rejected(..) | Outcome::Refused(_) | Outcome::Uncertain(_) => Ok(()),
        }
    }

    fn check_response(&self, operation: &Operation, kv_response: &KvResponse, rows: &Rows) -> Result<(), String> {
        let mut read_revisions = Vec::new();
        match (&operation.request, kv_response) {
            (KvRequest::Range(request) | KvRequest::Stream(request), _) if !request.serializable => {
                read_revisions.push(request.revision)
            }
            (KvRequest::Txn(request), KvResponse::Txn(response)) => {
                collect_read_revisions(request, response, &mut read_revisions)
            }
            (KvRequest::HashKv(_), KvResponse::HashKv(response)) => return self.check_hash(response, rows),
            _ => {}
        }
        match read_revisions.iter().find(|revision| 0 < **revision && self.is_compacted(**revision, operation.invoked))
        {
            Some(revision) => Err(format!("read revision {revision}, which was already compacted")),
            None => Ok(()),
        }
    }

    fn check_hash(&self, response: &pb::HashKvResponse, rows: &Rows) -> Result<(), String> {
        let pb::HashKvResponse { hash, compact_revision, hash_revision, .. } = *response;
        let is_same_config = compact_revision == -1 || self.revisions().any(|revision| revision == compact_revision);
        // A hash computed during a compaction covers the rows that the compaction keeps.
        let expected = |policy| rows.hash(hash_revision, compact_revision, policy);
        if is_same_config
            && [KeepMode::Live, KeepMode::LiveAndDeleted].into_iter().any(|policy| expected(policy) == hash)
        {
            return Ok(());
        }
        Err(format!("{response:?}, but the expected hash is {}", expected(KeepMode::Live)))
    }

    /// Whether a compaction past `revision` was acknowledged before event `time`.
    fn is_compacted(&self, revision: i64, time: u64) -> bool {
        self.requested.iter().any(|(_, completed, compact_revision)| {
            revision < *compact_revision && completed.is_some_and(|completed| completed < time)
        })
    }

    /// Whether a compaction past `revision` was requested, or may have been due, before the operation completed.
    fn may_be_compacted(&self, revision: i64, operation: &Operation) -> bool {
        let end_time = operation.sent + operation.latency;
        self.requested
            .iter()
            .any(|(invoked, _, compact_revision)| revision < *compact_revision && *invoked < operation.completed)
            || self.periodic.as_ref().is_some_and(|periodic| periodic.may_be_compacted(revision, end_time))
    }

    /// The revisions of all requested and logged compactions.
    fn revisions(&self) -> impl Iterator<Item = i64> {
        let logged = self.periodic.iter().flat_map(|periodic| &periodic.logged);
        self.requested.iter().map(|(_, _, revision)| revision).chain(logged).copied()
    }
}

impl PeriodicCompaction {
    /// Whether a compaction past `revision` may have been due at `time`.
    fn may_be_compacted(&self, revision: i64, time: Duration) -> bool {
        self.logged.iter().any(|compact_revision| {
            let since =
                self.earliest_times.range(..=compact_revision).next_back().map_or(Duration::ZERO, |(_, since)| *since);
            revision < *compact_revision && since + self.retention <= time
        })
    }
}

/// Collects the revisions that a transaction reads in any of its branches.
fn collect_requested_revisions(request: &pb::TxnRequest, revisions: &mut Vec<i64>) {
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(request)) if request.revision != 0 => revisions.push(request.revision),
            Some(Request::RequestTxn(request)) => collect_requested_revisions(request, revisions),
            _ => {}
        }
    }
}

/// Collects the revisions of the linearizable ranges that a transaction executed.
fn collect_read_revisions(request: &pb::TxnRequest, response: &pb::TxnResponse, revisions: &mut Vec<i64>) {
    let ops = if response.succeeded { &request.success } else { &request.failure };
    for (op, reply) in ops.iter().zip(&response.responses) {
        match (&op.request, &reply.response) {
            (Some(Request::RequestRange(request)), Some(_)) if !request.serializable => {
                revisions.push(request.revision)
            }
            (Some(Request::RequestTxn(request)), Some(Response::ResponseTxn(response))) => {
                collect_read_revisions(request, response, revisions);
            }
            _ => {}
        }
    }
}
