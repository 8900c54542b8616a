//! Automatic defragmentation and quota recovery. [`detcd_core::quota::reclaim`] decides; this module samples the store,
//! queries the peers and executes the actions.

use std::path::PathBuf;

use detcd_core::command::AlarmKind;
use detcd_core::ids::MemberId;
use detcd_core::quota::reclaim::{ReclaimAction, ReclaimConfig, Reclaimer, StoreSample};
use detcd_io::clock::Instant;
use detcd_io::codec::entry::Field;
use detcd_io::disk::Disk;
use detcd_io::marks::Mark;
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;

use crate::context::ServerContext;
use crate::proposals::Proposer;
use crate::request::caller::{Administrator, Caller};

/// Reclaims space until the member stops. `directory` is on the store's file system.
pub async fn run<B: Backend>(member: ServerContext<B>, config: ReclaimConfig, disk: impl Disk, directory: PathBuf) {
    let Some(interval) = config.poll_interval() else { return };
    let mut reclaimer = Reclaimer::new(config, u64::try_from(member.limits().quota_bytes).ok());
    let started = Instant::now();
    let id = member.identity().member;
    let reclaim = async {
        loop {
            tokio::time::sleep(interval).await;
            // The size is stale while a compaction, perhaps another member's, is deleting rows.
            member.store().compactions_done().await;
            let owners: Vec<_> =
                member.store().alarms().of_kind(AlarmKind::NoSpace).map(|alarm| alarm.member).collect();
            let absent = owners.iter().copied().filter(|owner| is_absent(&member, *owner));
            let mut alarms = reclaimer.adopt_alarms(started.elapsed(), absent);
            alarms.extend(owners.contains(&id).then_some(id));
            let sample = sample(&member, !alarms.is_empty());
            match reclaimer.poll(started.elapsed(), sample) {
                Some(ReclaimAction::Compact(revision)) => compact(&member, revision).await,
                Some(ReclaimAction::Disarm) => {
                    for owner in alarms {
                        disarm(&member, owner).await;
                    }
                }
                Some(ReclaimAction::Defragment) if !member.maintenance().is_defragmenting() => {
                    let _announcement = member.maintenance().announce_defragment();
                    if is_any_peer_defragmenting(&member).await {
                        reclaimer.on_peer_busy(member.store().membership().iter().filter(|peer| peer.id < id).count());
                    } else {
                        defragment(&member, sample, disk.available_bytes(&directory).await).await;
                        reclaimer.on_attempted(started.elapsed());
                    }
                }
                Some(ReclaimAction::Defragment) | None => {}
            }
        }
    };
    tokio::select! {
        biased;
        () = member.driver().stopped() => {}
        () = reclaim => {}
    }
}

/// Whether this member leads, and `peer` is disconnected or removed.
fn is_absent<B: Backend>(member: &ServerContext<B>, peer: MemberId) -> bool {
    let membership = member.store().membership();
    let is_peer = peer != member.identity().member && (membership.get(peer).is_some() || membership.is_removed(peer));
    member.driver().state().is_leader() && is_peer && member.transport().active_since(peer).is_none()
}

fn sample<B: Backend>(member: &ServerContext<B>, has_alarm: bool) -> StoreSample {
    let store = member.store();
    let size = member.store().size();
    StoreSample {
        allocated: size.for_quota(),
        in_use: size.in_use,
        revision: store.current(),
        compacted: store.compacted(),
        has_alarm,
    }
}

/// An unreachable peer counts as idle. Otherwise one failed member would block quota recovery on all others.
async fn is_any_peer_defragmenting<B: Backend>(member: &ServerContext<B>) -> bool {
    member.query_peers(|client, urls| client.is_defragmenting(urls)).await.contains(&Ok(true))
}

async fn defragment<B: Backend>(member: &ServerContext<B>, sample: StoreSample, available: Option<u64>) {
    let StoreSample { allocated, in_use, .. } = sample;
    let reserve = member.store().backend().reserve();
    if member.driver().state().is_disk_full() || available.is_some_and(|bytes| !sample.copy_fits(bytes, reserve.bytes))
    {
        let hint = "free disk space, or run detcdctl defrag";
        tracing::warn!(in_use, available, hint, "skipped automatic defragmentation: no disk space for the copy");
        return;
    }
    Mark::AutomaticDefragmentationStarted.hit();
    tracing::info!(allocated, in_use, "starting automatic defragmentation");
    // The committer logs the result.
    let _ = member.maintenance().defragment(&Administrator::MEMBER).await;
}

async fn compact<B: Backend>(member: &ServerContext<B>, revision: i64) {
    Mark::QuotaRecoveryCompacted.hit();
    tracing::warn!(revision, "store is near its quota; compacting");
    let request = pb::CompactionRequest { revision, physical: false };
    if let Err(status) = Proposer::new(member).propose(&Caller::MEMBER, Field::Compaction, &request).await {
        tracing::warn!(revision, %status, "failed to compact for quota recovery");
    }
}

async fn disarm<B: Backend>(member: &ServerContext<B>, owner: MemberId) {
    let request = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Deactivate.into(),
        member_id: owner.0,
        alarm: pb::AlarmType::Nospace.into(),
    };
    tracing::info!(%owner, "store is below its quota; disarming the NOSPACE alarm");
    if let Err(status) = Proposer::new(member).propose(&Caller::MEMBER, Field::Alarm, &request).await {
        tracing::warn!(%status, "failed to disarm the NOSPACE alarm");
    }
}
