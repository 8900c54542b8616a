//! The requests that a test cluster proposes to itself. They run as root, so they work with authentication enabled.

use detcd_common::status;
use detcd_core::reply::Rejected;
use detcd_io::codec::entry::{self, Field};
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::alarm_request::AlarmAction;
use detcd_services::read_index::read_barrier;
use detcd_services::request::caller::Caller;
use futures_util::future::try_join_all;

use super::{Context, POLL_INTERVAL};
use crate::error::{Error, ErrorKind};

const SCRATCH_KEY: &str = "/detcd-fault/compact";
const CONCURRENT_REVOKES_MAX: usize = 64;

/// Proposes a request. `done` is the rejection which means that a client has already had the same effect.
async fn propose(
    member: &Context,
    field: Field,
    message: impl prost::Message,
    done: Option<Rejected>,
) -> Result<(), Error> {
    let ticket = member.driver().ticket();
    let payload = entry::encode(ticket, member.store().auth().as_root(), field, &message);
    let status = match member.driver().propose(ticket, payload).await.map(|applied| applied.reply) {
        Ok(Err(reason)) if Some(reason) != done => status::status(status::rejected(reason)),
        Ok(_) => return Ok(()),
        Err(error) => status::from_propose_error(error),
    };
    Err(ErrorKind::Rejected.with(format!("{field:?} failed: {}", status.message())))
}

/// Waits until the member has applied all committed entries.
pub(super) async fn catch_up(member: Context) {
    while !member.driver().is_closed() && read_barrier(&member, &Caller::MEMBER).await.is_err() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// An expiry is the same Raft entry as a revocation.
pub(super) async fn revoke_lease(leader: Context, id: i64) -> Result<(), Error> {
    propose(&leader, Field::LeaseRevoke, pb::LeaseRevokeRequest { id }, None).await
}

pub(super) async fn revoke_all_leases(leader: Context) -> Result<(), Error> {
    for batch in leader.store().leases().chunks(CONCURRENT_REVOKES_MAX) {
        let revoke =
            |id| propose(&leader, Field::LeaseRevoke, pb::LeaseRevokeRequest { id }, Some(Rejected::LeaseNotFound));
        let revokes: Vec<_> = batch.iter().map(|id| revoke(id.0)).collect();
        try_join_all(revokes).await?;
    }
    Ok(())
}

async fn set_alarm(leader: &Context, action: AlarmAction, member_id: u64, alarm: pb::AlarmType) -> Result<(), Error> {
    propose(leader, Field::Alarm, pb::AlarmRequest { action: action.into(), member_id, alarm: alarm.into() }, None)
        .await
}

pub(super) async fn raise_nospace(leader: Context) -> Result<(), Error> {
    set_alarm(&leader, AlarmAction::Activate, leader.identity().member.0, pb::AlarmType::Nospace).await
}

pub(super) async fn disarm_alarms(leader: Context) -> Result<(), Error> {
    let alarms: Vec<_> = leader.store().alarms().iter().collect();
    for alarm in alarms {
        for kind in [pb::AlarmType::Nospace, pb::AlarmType::Corrupt] {
            set_alarm(&leader, AlarmAction::Deactivate, alarm.member.0, kind).await?;
        }
    }
    Ok(())
}

/// A watcher is canceled only if its next revision is below the compacted one, which takes two new revisions.
pub(super) async fn advance_and_compact(leader: Context) -> Result<(), Error> {
    propose(&leader, Field::Put, pb::PutRequest { key: SCRATCH_KEY.into(), ..Default::default() }, None).await?;
    delete_and_compact(&leader, pb::DeleteRangeRequest { key: SCRATCH_KEY.into(), ..Default::default() }).await
}

async fn delete_and_compact(leader: &Context, delete: pb::DeleteRangeRequest) -> Result<(), Error> {
    propose(leader, Field::DeleteRange, delete, None).await?;
    let compaction = pb::CompactionRequest { revision: leader.store().current(), physical: false };
    propose(leader, Field::Compaction, compaction, Some(Rejected::Compacted)).await
}

pub(super) async fn delete_everything(leader: Context) -> Result<(), Error> {
    let auth = leader.store().auth();
    if auth.is_enabled() {
        propose(&leader, Field::AuthDisable, pb::AuthDisableRequest {}, None).await?;
    }
    for user in auth.users() {
        propose(&leader, Field::AuthUserDelete, pb::AuthUserDeleteRequest { name: user.name.clone() }, None).await?;
    }
    for role in auth.roles() {
        propose(&leader, Field::AuthRoleDelete, pb::AuthRoleDeleteRequest { role: role.name.clone() }, None).await?;
    }
    revoke_all_leases(leader.clone()).await?;
    delete_and_compact(&leader, pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false })
        .await
}
