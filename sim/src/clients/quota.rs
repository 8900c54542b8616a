//! An operator client for runs with a backend quota: polls for the NOSPACE alarm, reclaims space and disarms the alarm.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;

use super::context::ClientContext;
use super::link::Link;
use super::{NO_RESPONSE, REQUEST_TIMEOUT, SWEEP_TIMEOUT, error_outcome};
use crate::random::{chance, rng_for};
use crate::record::timeline::TraceEvent;
use crate::record::{KvRequest, KvResponse, Outcome};

/// The quota client's ID.
pub const QUOTA_CLIENT_ID: u64 = 300;

/// Handles NOSPACE alarms.
pub struct QuotaClient {
    link: Link,
    rng: Entropy,
    context: Arc<ClientContext>,
}

impl QuotaClient {
    #[must_use]
    pub fn new(context: &Arc<ClientContext>) -> Self {
        let rng = rng_for(context.options.seed, "steward");
        Self { link: context.link(), rng, context: Arc::clone(context) }
    }

    /// Runs until shutdown.
    pub async fn run(mut self) {
        while !self.context.shutdown.is_requested() {
            tokio::time::sleep(Duration::from_millis(self.rng.draw(100, 3_000))).await;
            let alarms = self.alarm(AlarmAction::Get, pb::AlarmMember::default()).await;
            for alarm in alarms.into_iter().filter(|alarm| alarm.alarm == i32::from(pb::AlarmType::Nospace)) {
                // Sometimes disarms without reclaiming space, so that the alarm is raised again.
                if !chance(&mut self.rng, 100) {
                    self.reclaim_space().await;
                }
                tokio::time::sleep(Duration::from_millis(self.rng.draw(0, 800))).await;
                self.alarm(AlarmAction::Deactivate, alarm).await;
            }
        }
    }

    async fn alarm(&self, action: AlarmAction, alarm: pb::AlarmMember) -> Vec<pb::AlarmMember> {
        let pb::AlarmMember { member_id, alarm } = alarm;
        let request = pb::AlarmRequest { action: action.into(), member_id, alarm };
        let result = tokio::time::timeout(REQUEST_TIMEOUT, self.link.alarm(&request)).await;
        self.context.trace.log(|| format!("steward: {action:?} {result:?}"));
        result.ok().and_then(Result::ok).map_or_else(Vec::new, |response| response.alarms)
    }

    /// Compacts to the current revision, and usually defragments. The simulated store shrinks to the size of its rows
    /// even without defragmentation.
    async fn reclaim_space(&mut self) {
        let range = pb::RangeRequest { key: Bytes::from_static(b"k"), ..pb::RangeRequest::default() };
        let op = KvRequest::Range(range.clone());
        let range_response = self.record(op, async { self.link.range(&range).await.map(KvResponse::Range) }).await;
        let Some(header) = range_response.as_ref().and_then(|response| response.header()) else { return };
        let request = pb::CompactionRequest { revision: header.revision, physical: true };
        self.record(KvRequest::Compact(request), async { self.link.compact(&request).await.map(KvResponse::Compact) })
            .await;
        if chance(&mut self.rng, 700) {
            let result = tokio::time::timeout(REQUEST_TIMEOUT, self.link.defragment(&pb::DefragmentRequest {})).await;
            self.context.trace.log(|| format!("steward: defragment {result:?}"));
        }
    }

    /// Executes an operation and records it in the KV history.
    async fn record(
        &self,
        op: KvRequest,
        call: impl Future<Output = Result<KvResponse, tonic::Status>>,
    ) -> Option<KvResponse> {
        let invoked = self.context.recorder.begin();
        self.context.trace.record_event(|| TraceEvent::Invoked {
            client: QUOTA_CLIENT_ID,
            invoked,
            text: op.summary(),
        });
        let timeout = if matches!(op, KvRequest::Compact(_)) { SWEEP_TIMEOUT } else { REQUEST_TIMEOUT };
        let outcome = match tokio::time::timeout(timeout, call).await {
            Ok(Ok(response)) => Outcome::Success(response),
            Ok(Err(status)) => error_outcome(&status),
            Err(_) => Outcome::Uncertain(NO_RESPONSE.to_owned()),
        };
        self.context
            .trace
            .log_values(&[QUOTA_CLIENT_ID, invoked, outcome.digest()], || format!("steward: {op:?} {outcome:?}"));
        self.context.trace.record_event(|| TraceEvent::Completed { invoked, text: outcome.summary() });
        let response = if let Outcome::Success(response) = &outcome { Some(response.clone()) } else { None };
        self.context.recorder.end(QUOTA_CLIENT_ID, self.link.member(), op, invoked, outcome);
        response
    }
}
