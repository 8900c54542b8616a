//! Passes an operator's request to the backup's uploader, and waits until it is served.

use detcd_common::status::Refused;
use detcd_core::backup::status::{BackupStatus, Requests};
use detcd_core::command::AlarmKind;
use detcd_io::store::backend::Backend;
use detcd_proto::detcdpb::FlushBackupResponse;
use tonic::Status;

use crate::context::ServerContext;

/// The request fails after this many failed attempts. The uploader keeps trying.
const FAILURES_MAX: u64 = 3;

/// Returns when the archive has everything that this member has applied.
pub(crate) async fn run<B: Backend>(
    member: &ServerContext<B>,
    takes_snapshot: bool,
) -> Result<FlushBackupResponse, Status> {
    if takes_snapshot {
        request(member, |requests| &mut requests.snapshots).await?;
    }
    let status = request(member, |requests| &mut requests.flushes).await?;
    Ok(FlushBackupResponse { timeline: status.timeline.map_or(0, |timeline| timeline.id), revision: status.revision })
}

async fn request<B: Backend>(
    member: &ServerContext<B>,
    counter: fn(&mut Requests) -> &mut u64,
) -> Result<BackupStatus, Status> {
    if !member.driver().state().is_leader() {
        return Err(Refused::NotLeader.into());
    }
    let mut updates = member.backup_status().subscribe();
    let mut ticket = None;
    member.backup_status().send_modify(|status| {
        ticket = status.as_mut().map(|status| {
            *counter(&mut status.requested) += 1;
            (*counter(&mut status.requested), status.failures)
        });
    });
    let (number, failures) = ticket.ok_or_else(|| Status::failed_precondition("the leader has no --backup-url"))?;
    loop {
        let mut status = updates.borrow_and_update().clone().unwrap_or_default();
        if number <= *counter(&mut status.served) {
            return Ok(status);
        }
        if !member.driver().state().is_leader() {
            return Err(Refused::NotLeader.into());
        }
        let is_accused =
            member.store().alarms().of_kind(AlarmKind::Corrupt).any(|alarm| alarm.member == member.identity().member);
        if is_accused || member.driver().state().store_health().is_corrupt() {
            return Err(Status::failed_precondition("the leader's store is corrupt, so it uploads nothing"));
        }
        if failures + FAILURES_MAX <= status.failures {
            return Err(Status::aborted(format!("the backup fails: {}", status.last_failure)));
        }
        tokio::select! {
            biased;
            () = member.driver().shutting_down() => return Err(Refused::Stopped.into()),
            _ = updates.changed() => {}
        }
    }
}
