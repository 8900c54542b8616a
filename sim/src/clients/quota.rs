//! An operator client for runs with a backend quota: polls for the NOSPACE alarm, reclaims space and disarms the alarm.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;

use super::context::ClientContext;
use super::link::Link;
use super::{NO_ANSWER, PATIENCE, failed};
use crate::options::{chance, dice_of};
use crate::record::{Answer, Ask, Outcome};
use crate::timeline::TraceEvent;

/// The quota client's ID.
pub const STEWARD: u64 = 300;

/// Handles NOSPACE alarms.
pub struct QuotaClient {
    link: Link,
    dice: Entropy,
    context: Arc<ClientContext>,
}

impl QuotaClient {
    #[must_use]
    pub fn new(context: &Arc<ClientContext>) -> Self {
        let dice = dice_of(context.options.seed, "steward");
        Self { link: context.link(), dice, context: Arc::clone(context) }
    }

    /// Runs until shutdown.
    pub async fn run(mut self) {
        while !self.context.finish.is_near() {
            tokio::time::sleep(Duration::from_millis(self.dice.draw(100, 3_000))).await;
            let raised = self.alarm(AlarmAction::Get, pb::AlarmMember::default()).await;
            for alarm in raised.into_iter().filter(|alarm| alarm.alarm == i32::from(pb::AlarmType::Nospace)) {
                // Sometimes disarms without reclaiming space, so that the alarm is raised again.
                if !chance(&mut self.dice, 100) {
                    self.make_room().await;
                }
                tokio::time::sleep(Duration::from_millis(self.dice.draw(0, 800))).await;
                self.alarm(AlarmAction::Deactivate, alarm).await;
            }
        }
    }

    async fn alarm(&self, action: AlarmAction, alarm: pb::AlarmMember) -> Vec<pb::AlarmMember> {
        let pb::AlarmMember { member_id, alarm } = alarm;
        let request = pb::AlarmRequest { action: action.into(), member_id, alarm };
        let answered = tokio::time::timeout(PATIENCE, self.link.alarm(&request)).await;
        self.context.trace.line(|| format!("steward: {action:?} {answered:?}"));
        answered.ok().and_then(Result::ok).map_or_else(Vec::new, |response| response.alarms)
    }

    /// Compacts to the current revision, and usually defragments. The simulated store shrinks to the size of its rows
    /// even without defragmentation.
    async fn make_room(&mut self) {
        let newest = pb::RangeRequest { key: Bytes::from_static(b"k"), ..pb::RangeRequest::default() };
        let ask = Ask::Range(newest.clone());
        let told = self.record(ask, async { self.link.range(&newest).await.map(Answer::Range) }).await;
        let Some(header) = told.as_ref().and_then(|answer| answer.header()) else { return };
        let request = pb::CompactionRequest { revision: header.revision, physical: true };
        self.record(Ask::Compact(request), async { self.link.compact(&request).await.map(Answer::Compact) }).await;
        if chance(&mut self.dice, 700) {
            let done = tokio::time::timeout(PATIENCE, self.link.defragment(&pb::DefragmentRequest {})).await;
            self.context.trace.line(|| format!("steward: defragment {done:?}"));
        }
    }

    /// Executes an operation and records it in the KV history.
    async fn record(&self, ask: Ask, asking: impl Future<Output = Result<Answer, tonic::Status>>) -> Option<Answer> {
        let invoked = self.context.recorder.begin();
        self.context.trace.show(|| TraceEvent::Asked { client: STEWARD, invoked, text: ask.sketch() });
        let outcome = match tokio::time::timeout(PATIENCE, asking).await {
            Ok(Ok(answer)) => Outcome::Answered(answer),
            Ok(Err(status)) => failed(&status),
            Err(_) => Outcome::Uncertain(NO_ANSWER.to_owned()),
        };
        self.context.trace.note(&[STEWARD, invoked, outcome.digest()], || format!("steward: {ask:?} {outcome:?}"));
        self.context.trace.show(|| TraceEvent::Answered { invoked, text: outcome.sketch() });
        let answer = if let Outcome::Answered(answer) = &outcome { Some(answer.clone()) } else { None };
        self.context.recorder.end((STEWARD, self.link.place()), ask, invoked, outcome);
        answer
    }
}
