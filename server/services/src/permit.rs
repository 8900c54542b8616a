//! What a write holds on its way through the [gates](detcd_core::admission), and how that is settled.
//!
//! Invariant: a permit is settled exactly once, by the [`Outcome`] of its write, even if the caller leaves.

use bytes::Bytes;
use detcd_core::admission::{Outcome, Stage};
use detcd_io::codec::entry;
use detcd_io::handle::Applied;
use detcd_io::store::backend::Backend;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::audit::{self, Change, Record};
use crate::context::ServerContext;
use crate::request::caller::Caller;
use crate::request::shedder::PendingWrite;
use crate::task;

/// Quota or memory that is set aside for a write. Dropping it releases that.
pub(crate) type Reservation = Box<dyn Send + Sync>;

/// The right to propose one write.
pub(crate) struct WritePermit<'a, B: Backend> {
    member: &'a ServerContext<B>,
    pub(crate) caller: &'a Caller,
    pub(crate) stage: Stage,
    reservations: Vec<Reservation>,
    window_slot: Option<PendingWrite<'a>>,
    audit_record: Record<'a>,
}

impl<'a, B: Backend> WritePermit<'a, B> {
    pub(crate) fn new(member: &'a ServerContext<B>, caller: &'a Caller, reservations: Vec<Reservation>) -> Self {
        Self { member, caller, stage: Stage::Queued, reservations, window_slot: None, audit_record: Record::default() }
    }

    /// The write has passed the last gate before the driver. Only from here on does it get an audit line.
    pub(crate) fn begin(&mut self, window_slot: Option<PendingWrite<'a>>, payload: &Bytes) {
        assert_eq!(self.stage.outcome(), Outcome::NotProposed);
        self.window_slot = window_slot;
        if let Some(log) = self.member.audit_log().get() {
            self.audit_record = log.begin(self.caller, Change::Entry(payload.clone()));
        }
    }

    /// Reports the response that the caller gets.
    pub(crate) fn finish(mut self, result: &Result<Applied, Status>) {
        assert_eq!(result.is_ok(), self.stage == Stage::Applied, "only an applied write has a result");
        match result {
            Ok(applied) => self.audit_record.finish(audit::Outcome::Applied(applied)),
            Err(status) if self.stage.outcome() == Outcome::NotProposed => {
                self.audit_record.finish(audit::Outcome::Failed(status.message()));
            }
            Err(_) => {}
        }
    }

    /// The driver has responded, so the write is no longer in flight.
    pub(crate) fn leave_window(&mut self) {
        if let Some(slot) = self.window_slot.take() {
            slot.finish(self.stage.outcome());
        }
    }
}

impl<B: Backend> Drop for WritePermit<'_, B> {
    fn drop(&mut self) {
        match self.stage.outcome() {
            Outcome::Applied => {}
            Outcome::NotProposed => self.audit_record.finish(audit::Outcome::Failed("context canceled")),
            Outcome::Unknown => {
                self.audit_record.finish(audit::Outcome::Unknown);
                if !self.reservations.is_empty() {
                    task::spawn(hold(self.member.clone(), std::mem::take(&mut self.reservations)));
                }
            }
        }
    }
}

/// Keeps the reservations of a write that may still be applied, until a later proposal has been applied.
async fn hold<B: Backend>(member: ServerContext<B>, _reservations: Vec<Reservation>) {
    let driver = member.driver();
    while !driver.is_closed() {
        let ticket = driver.ticket();
        let noop = driver.propose(ticket, entry::encode_noop(ticket));
        if matches!(timeout(member.limits().timeout, noop).await, Ok(Ok(_))) {
            return;
        }
        sleep(member.limits().election_timeout()).await;
    }
}
