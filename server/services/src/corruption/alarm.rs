//! Raises the CORRUPT alarm, which makes the cluster reject writes.

use detcd_core::alarm::Alarm;
use detcd_core::command::AlarmKind;
use detcd_core::ids::MemberId;
use detcd_io::codec::entry::Field;
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;

use crate::context::ServerContext;
use crate::proposals::Proposer;
use crate::request::caller::Caller;

/// Returns whether the alarm for `corrupt_member` is active.
pub async fn raise_alarm<B: Backend>(member: &ServerContext<B>, corrupt_member: MemberId) -> bool {
    if member.store().alarms().contains(Alarm { member: corrupt_member, kind: AlarmKind::Corrupt }) {
        return true;
    }
    let request = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate.into(),
        member_id: corrupt_member.0,
        alarm: pb::AlarmType::Corrupt.into(),
    };
    let result = Proposer::new(member).propose(&Caller::MEMBER, Field::Alarm, &request).await;
    result
        .inspect_err(|status| tracing::warn!(%status, member = %corrupt_member, "failed to raise CORRUPT alarm"))
        .is_ok()
}
