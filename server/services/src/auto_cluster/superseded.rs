//! Stops a member that has missed a recovery, because its host was down and still has an old recovery file.
//!
//! Only data that descends from a recovery is checked. Other data needs a quorum of the old members to serve, and a
//! majority of hosts with a later record leaves it none.
//!
//! Invariant: the reports of other hosts never change this member's files. Its data may hold writes that exist nowhere
//! else, so it stays in place until the operator updates this host's recovery file.

use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::membership::auto_cluster::recovery::{Record, Rivals, Survivor};
use detcd_core::membership::auto_cluster::{Report, State, Survey};
use detcd_io::store::backend::Backend;
use tokio::time::sleep;

use super::{Agent, Phase, ROUND_INTERVAL};

/// The time between two checks of a running member. They continue for as long as it runs, so they are infrequent.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const HINT: &str = "this member's data may have writes that exist nowhere else; to set it aside and join the other \
    cluster, copy that cluster's record to this host's recovery file";

impl<B: Backend> Agent<B> {
    /// Returns when a majority of the hosts supersedes a member that was admitted. Warns about fewer hosts.
    pub(super) async fn superseded(&self) {
        let origin = self.lock().origin;
        if origin.generation == 0 {
            return std::future::pending().await;
        }
        let mut reported = Vec::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            let rivals = self.poll_rivals(origin, &mut Survey::default()).await;
            if rivals.are_majority() {
                return;
            }
            if !rivals.records.is_empty() && rivals.records != reported {
                let cause = self.describe_rivals(origin, &rivals);
                tracing::warn!(cause, hint = HINT, "another recovery may have replaced this member's cluster");
            }
            reported = rivals.records;
        }
    }

    /// Polls the hosts once, before the member starts. Returns their reports if a majority supersedes `origin`.
    pub(super) async fn find_superseding_majority(&self, origin: Record) -> Option<Survey> {
        if origin.generation == 0 {
            return None;
        }
        let mut survey = Survey::default();
        let rivals = self.poll_rivals(origin, &mut survey).await;
        rivals.are_majority().then_some(survey)
    }

    /// Returns when the member's own file fences it, or when the majority has withdrawn its records. A host that stops
    /// responding has withdrawn nothing, so `survey` keeps its last report.
    pub(super) async fn wait_while_superseded(&self, origin: Record, survivor: Option<&Survivor>, mut survey: Survey) {
        let rivals = Rivals::find(origin, &survey);
        let cause = self.describe_rivals(origin, &rivals);
        tracing::error!(cause, hint = HINT, "not serving, because this member is superseded by another recovery");
        // This ticket forces nothing. The member draws another one once its own file fences it.
        let ticket = self.lock().rng.draw(1, u64::MAX);
        let id = survivor.map_or(MemberId(ticket), |survivor| survivor.id);
        self.lock().phase = Phase::Waiting(id, State::Fenced { ticket, survivor: survivor.cloned() });
        while !self.wait_for_record().await.supersedes(origin) {
            let rivals = self.poll_rivals(origin, &mut survey).await;
            if !rivals.are_majority() {
                return;
            }
            self.set_status(format!("superseded by another recovery: {}", self.describe_rivals(origin, &rivals)));
            sleep(ROUND_INTERVAL).await;
        }
    }

    async fn poll_rivals(&self, origin: Record, survey: &mut Survey) -> Rivals {
        let size = self.refresh_size().await;
        // The other hosts learn from this report only that the member does not ask to join.
        let state = State::Fenced { ticket: 0, survivor: None };
        let local = Report { slot: self.config.slot, id: MemberId(0), size, fence: origin, state };
        self.poll(&local, 0..size, survey).await;
        let hosts = survey.largest_size().min(self.config.slots.len());
        if size < hosts {
            self.poll(&local, size..hosts, survey).await;
        }
        Rivals::find(origin, survey)
    }

    fn describe_rivals(&self, origin: Record, rivals: &Rivals) -> String {
        let describe =
            |(slot, record): &(usize, Record)| format!("{} has recovery {record}", self.config.slots[*slot].name);
        let others: Vec<_> = rivals.records.iter().map(describe).collect();
        format!("this member has recovery {origin}, but {}", others.join(", and "))
    }
}
