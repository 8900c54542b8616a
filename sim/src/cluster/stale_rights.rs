//! A user loses the right to administer, and then makes such a call through a member that has not learned of that.
//!
//! The member hears nothing from the leader for a moment, but can still forward proposals to it.

use std::time::Duration;

use detcd_proto::{authpb, etcdserverpb as pb};
use tonic::Status;

use super::lost_wal::start;
use super::sweep::{POLL_INTERVAL, scenario};
use crate::check::{Invariant, Violation};
use crate::clients::identity::Identity;
use crate::clients::link::Link;
use crate::mutants::Mutant;
use crate::record::auth::PERMISSION_DENIED;
use crate::scenario::options::Options;
use crate::scenario::users::ROOT;
use crate::supervise::{Members as _, run_on_thread};

const DEPUTY: &str = "deputy";
/// Shorter than the time for which a local call tries to catch up.
const LAG: Duration = Duration::from_millis(100);

/// How the user loses the right.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Loss {
    RoleRevoked,
    /// The user never had the root role, and needed none.
    AuthEnabled,
}

/// An administrative call that apply does not authorize.
#[derive(Clone, Copy, Debug)]
pub enum Call {
    Compact,
    RaiseAlarm,
    RemoveMember,
    Hash,
    Snapshot,
}

/// # Errors
/// The call was not denied.
pub fn run_scenario(seed: u64, loss: Loss, call: Call, mutant: Option<Mutant>) -> Result<(), Violation> {
    let options = Options { seed, ..scenario() };
    run_on_thread(seed, move || async move {
        let (mut cluster, context, leader) = start(&options, mutant).await?;
        let lagging = (leader + 1) % options.cluster.members;
        let link_to = |slot, identity| {
            let link = context.link().with_identity(identity);
            link.select_member(slot);
            link
        };
        let setup = set_up(link_to(leader, Identity::root()), loss);
        cluster.supervise(POLL_INTERVAL, setup).await?.expect("the cluster is healthy");
        // Long enough for the members to count as connected in a membership change.
        cluster.run_for(Duration::from_secs(6)).await?;

        cluster.net.partition(&[(leader, lagging)]);
        let root = link_to(leader, Identity::root());
        let revoke = pb::AuthUserRevokeRoleRequest { name: DEPUTY.into(), role: ROOT.into() };
        let result = match loss {
            Loss::RoleRevoked => root.user_revoke_role(&revoke).await.map(drop),
            Loss::AuthEnabled => root.auth_enable(&pb::AuthEnableRequest {}).await.map(drop),
        };
        result.expect("the other two members are a quorum");
        let deputy = link_to(lagging, Identity::Certificate(DEPUTY.into()));
        let request = tokio::spawn(send(deputy, call, cluster.net.id_at(leader).0));
        tokio::time::sleep(LAG).await;
        cluster.net.heal_partition();
        match cluster.supervise(POLL_INTERVAL, request).await?.expect("a panic ends the run") {
            Err(status) if status.message() == PERMISSION_DENIED => Ok(()),
            result => Err(Violation::new(Invariant::Rights, format!("{call:?} after {loss:?}: {result:?}"))),
        }
    })?
}

async fn set_up(link: Link, loss: Loss) -> Result<(), Status> {
    let grant_root = |name: &str| pb::AuthUserGrantRoleRequest { user: name.into(), role: ROOT.into() };
    for name in [ROOT, DEPUTY] {
        let options = Some(authpb::UserAddOptions { no_password: true });
        link.user_add(&pb::AuthUserAddRequest { name: name.into(), options, ..Default::default() }).await?;
    }
    link.user_grant_role(&grant_root(ROOT)).await?;
    if loss == Loss::RoleRevoked {
        link.user_grant_role(&grant_root(DEPUTY)).await?;
        link.auth_enable(&pb::AuthEnableRequest {}).await?;
    }
    Ok(())
}

async fn send(link: Link, call: Call, member_id: u64) -> Result<(), Status> {
    match call {
        Call::Compact => link.compact(&pb::CompactionRequest { revision: 1, physical: false }).await.map(drop),
        Call::RaiseAlarm => {
            let action = pb::alarm_request::AlarmAction::Activate.into();
            link.alarm(&pb::AlarmRequest { action, member_id, alarm: pb::AlarmType::Nospace.into() }).await.map(drop)
        }
        Call::RemoveMember => link.member_remove(&pb::MemberRemoveRequest { id: member_id }).await.map(drop),
        Call::Hash => link.hash_kv(&pb::HashKvRequest { revision: 0 }).await.map(drop),
        Call::Snapshot => link.snapshot(&pb::SnapshotRequest {}).await.map(drop),
    }
}
