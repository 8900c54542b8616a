//! Scripts timings at which a lease could end early, or be missing from a list.
//!
//! Random runs do not reach them. Their lease clients use each ID once and send one request at a time, and every member
//! is detcd.

use std::time::Duration;

use detcd_core::ids::LeaseId;
use detcd_proto::etcdserverpb as pb;
use detcd_services::lease::RENEWAL_AGE_MAX;
use pb::lease_server::Lease as _;
use tokio::time::sleep;
use tonic::{Request, Response};

use super::members::Cluster;
use super::renewals::{Disruption, Scenario, client_of, leader, links_of};
use crate::check::renewals::{Refresh, RenewalOracle};
use crate::check::{Invariant, Violation};
use crate::clients::keep_alive::KeepAliveStream;
use crate::clients::local_client::LocalClient;
use crate::machine::Crash;
use crate::mutants::Mutant;
use crate::record::leases::now;
use crate::record::{Recorder, Trace, TraceOutput};
use crate::scenario::cluster::NetworkFaults;
use crate::scenario::options::CHECKPOINT_MILLIS;
use crate::supervise::{Members as _, run_on_thread};

const MEMBERS: usize = 3;
/// The lease under test.
const ID: i64 = 7;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(CHECKPOINT_MILLIS);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Race {
    /// A renewal follows one that must clear a checkpoint on slow disks.
    RenewalBehindClear,
    /// The leader's confirmation of a renewal is slow.
    RenewalOnSlowLinks,
    /// A lease is revoked and its ID is granted again. The old lease expires before that is applied.
    ExpiryBehindNewGrant,
    /// The same, but the old lease is checkpointed. The leader then crashes.
    CheckpointBehindNewGrant,
    /// A member runs etcd while a checkpoint is due, and is then upgraded.
    CheckpointBesideEtcd,
    /// A member is rolled back to etcd after a checkpoint.
    RollbackAfterCheckpoint,
    /// Leases are listed at a follower that has just missed a grant, and at a member that is cut off.
    ListAtStaleMember,
}

/// The member at which a race takes place.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum At {
    Leader,
    Follower,
}

impl Race {
    /// # Errors
    /// An invariant was violated.
    pub fn run(self, seed: u64, at: At, mutant: Option<Mutant>) -> Result<(), Violation> {
        run_on_thread(seed, move || self.run_steps(seed, at, mutant))?
    }

    async fn run_steps(self, seed: u64, at: At, mutant: Option<Mutant>) -> Result<(), Violation> {
        let idle_cluster = Scenario {
            seed,
            members: MEMBERS,
            streams: 0,
            leases_per_stream: 0,
            ttl: 0,
            round_trip_millis: 0,
            sync_millis: 0,
            drift_per_mille: 0,
            disruption: Disruption::None,
        };
        let trace = Trace::new(TraceOutput::Discard);
        let mut cluster = Cluster::new(&idle_cluster.options(), mutant, &trace, &Recorder::default());
        cluster.recover().await?;
        cluster.run_for(Duration::from_secs(1)).await?;
        let slot = (leader(&cluster) + usize::from(at == At::Follower)) % MEMBERS;
        let cluster = &mut cluster;
        match self {
            Self::RenewalBehindClear => renew_behind_clear(cluster, slot).await,
            Self::RenewalOnSlowLinks => renew_on_slow_links(cluster, slot).await,
            Self::ExpiryBehindNewGrant => {
                let oracle = reuse_id(cluster, slot, CHECKPOINT_INTERVAL).await?;
                check_expiry(cluster, &oracle, Duration::MAX).await
            }
            Self::CheckpointBehindNewGrant => {
                let oracle = reuse_id(cluster, slot, 2 * CHECKPOINT_INTERVAL).await?;
                cluster.worlds[leader(cluster)].machine().crash(Crash::Kill);
                cluster.run_for(Duration::from_secs(1)).await?;
                cluster.recover().await?;
                check_expiry(cluster, &oracle, Duration::MAX).await
            }
            Self::CheckpointBesideEtcd => checkpoint_beside_etcd(cluster, slot).await,
            Self::RollbackAfterCheckpoint => roll_back_after_checkpoint(cluster, slot).await,
            Self::ListAtStaleMember => list_at_stale_member(cluster, slot).await,
        }
    }
}

async fn renew_behind_clear(cluster: &mut Cluster, slot: usize) -> Result<(), Violation> {
    let client = client_of(cluster, slot);
    grant(&client, ID + 1, Duration::from_secs(60)).await;
    wait_for_checkpoint(cluster, slot, ID + 1).await?;
    let mut oracle = grant(&client, ID, Duration::from_secs(5)).await;
    set_sync_millis(cluster, 2_000);
    let mut stream = KeepAliveStream::open(&client).await.expect("the member serves");
    for id in [ID, ID + 1, ID] {
        stream.send(id);
    }
    let (_, first) = stream.receive().await.expect("the member renews");
    if Duration::from_secs(1) < first.acknowledged - first.sent {
        return Err(violation("a renewal waited for a later one"));
    }
    stream.receive().await.expect("the member renews");
    let (response, refresh) = stream.receive().await.expect("the member renews");
    set_sync_millis(cluster, 0);
    oracle.on_response(ID, response.ttl, refresh)?;
    check_expiry(cluster, &oracle, 2 * RENEWAL_AGE_MAX).await
}

async fn renew_on_slow_links(cluster: &mut Cluster, slot: usize) -> Result<(), Violation> {
    const DELAY_MICROS: u64 = 350_000;
    let client = client_of(cluster, slot);
    let mut oracle = grant(&client, ID, Duration::from_secs(5)).await;
    cluster.net.set_faults(NetworkFaults { delay_micros: (DELAY_MICROS, DELAY_MICROS), ..NetworkFaults::HEALTHY });
    let mut stream = KeepAliveStream::open(&client).await.expect("the member serves");
    stream.send(ID);
    let (response, refresh) = stream.receive().await.expect("the member renews");
    cluster.net.set_faults(NetworkFaults::HEALTHY);
    oracle.on_response(ID, response.ttl, refresh)?;
    let link_delay = Duration::from_micros(if slot == leader(cluster) { 0 } else { DELAY_MICROS });
    check_expiry(cluster, &oracle, 2 * RENEWAL_AGE_MAX + link_delay).await
}

/// Replaces a lease of `old_ttl`. Slow disks keep both entries unapplied when the old lease is one checkpoint interval
/// old. Returns the oracle of the new lease.
async fn reuse_id(cluster: &mut Cluster, slot: usize, old_ttl: Duration) -> Result<RenewalOracle, Violation> {
    let client = client_of(cluster, slot);
    grant(&client, ID, old_ttl).await;
    sleep(CHECKPOINT_INTERVAL - Duration::from_millis(400)).await;
    set_sync_millis(cluster, 1_000);
    let request = Request::new(pb::LeaseRevokeRequest { id: ID });
    let revoke = client.call(|services| async move { services.lease.lease_revoke(request).await });
    let grant_again = async {
        sleep(Duration::from_millis(100)).await;
        grant(&client, ID, Duration::from_secs(30)).await
    };
    let (revoked, oracle) = futures_util::future::join(revoke, grant_again).await;
    revoked.expect("the old lease has not expired");
    set_sync_millis(cluster, 0);
    cluster.run_for(Duration::from_millis(1_500)).await?;
    Ok(oracle)
}

/// An etcd leader would cap every renewal at a checkpoint, so a member that runs etcd must never hold one.
async fn checkpoint_beside_etcd(cluster: &mut Cluster, slot: usize) -> Result<(), Violation> {
    cluster.net.set_poses_as_etcd(slot, true);
    grant(&client_of(cluster, slot), ID, Duration::from_secs(60)).await;
    let end = now() + 3 * CHECKPOINT_INTERVAL;
    while now() < end {
        // Shorter than a tick, after which a checkpoint would be cleared.
        cluster.run_for(Duration::from_millis(10)).await?;
        if has_checkpoint(cluster, slot, ID) {
            return Err(violation("a checkpoint was written beside etcd"));
        }
    }
    cluster.net.set_poses_as_etcd(slot, false);
    wait_for_checkpoint(cluster, slot, ID).await
}

async fn roll_back_after_checkpoint(cluster: &mut Cluster, slot: usize) -> Result<(), Violation> {
    grant(&client_of(cluster, slot), ID, Duration::from_secs(60)).await;
    wait_for_checkpoint(cluster, slot, ID).await?;
    cluster.run_for(Duration::from_millis(500)).await?;
    cluster.net.set_poses_as_etcd(slot, true);
    cluster.run_for(Duration::from_millis(500)).await?;
    if (0..MEMBERS).any(|slot| has_checkpoint(cluster, slot, ID)) {
        return Err(violation("a checkpoint was kept beside etcd"));
    }
    Ok(())
}

async fn list_at_stale_member(cluster: &mut Cluster, slot: usize) -> Result<(), Violation> {
    let (client, other) = (client_of(cluster, slot), client_of(cluster, (slot + 1) % MEMBERS));
    if slot != leader(cluster) {
        cluster.net.partition(&links_of(cluster, slot));
        grant(&other, ID + 1, Duration::from_secs(60)).await;
        cluster.net.heal_partition();
        let list = list(&client).await;
        if list.ids != [ID + 1] {
            return Err(violation(&format!("a follower that lags responded with {list:?}")));
        }
    }
    cluster.net.partition(&links_of(cluster, slot));
    cluster.run_for(Duration::from_secs(5)).await?;
    grant(&other, ID, Duration::from_secs(60)).await;
    let (stale, current) = (list(&client).await, list(&other).await);
    if !stale.has_warning || current.has_warning || !current.ids.contains(&ID) {
        return Err(violation(&format!("the minority responded with {stale:?}, and the quorum with {current:?}")));
    }
    Ok(())
}

/// Returns an oracle that knows this lease.
async fn grant(client: &LocalClient, id: i64, ttl: Duration) -> RenewalOracle {
    let request = Request::new(pb::LeaseGrantRequest { id, ttl: ttl.as_secs().cast_signed() });
    let sent = now();
    let response = client.call(|services| async move { services.lease.lease_grant(request).await }).await;
    response.expect("the ID is free, and a quorum is healthy");
    RenewalOracle { ttl, leases: [(id, Refresh { sent, acknowledged: now() })].into() }
}

#[derive(Debug)]
struct List {
    ids: Vec<i64>,
    has_warning: bool,
}

async fn list(client: &LocalClient) -> List {
    let list = client.call(|services| async move {
        let response = services.lease.lease_leases(Request::new(pb::LeaseLeasesRequest {})).await?;
        let ids = response.get_ref().leases.iter().map(|lease| lease.id).collect();
        Ok(Response::new(List { ids, has_warning: response.metadata().contains_key("detcd-warning") }))
    });
    list.await.expect("as in etcd, a member lists leases without a quorum")
}

/// Waits until the lease is gone, and checks that this was neither early nor very late.
async fn check_expiry(cluster: &mut Cluster, oracle: &RenewalOracle, transit: Duration) -> Result<(), Violation> {
    let deadline = now() + 2 * oracle.ttl;
    let (member, _) = cluster.net.server_at(leader(cluster)).expect("the leader runs");
    while member.store().lease(LeaseId(ID)).is_some() {
        if deadline < now() {
            return Err(violation("the lease did not expire"));
        }
        cluster.run_for(POLL_INTERVAL).await?;
    }
    oracle.check_not_early(now(), oracle.ttl, transit, |_| false)
}

async fn wait_for_checkpoint(cluster: &mut Cluster, slot: usize, id: i64) -> Result<(), Violation> {
    let deadline = now() + 2 * CHECKPOINT_INTERVAL;
    while !has_checkpoint(cluster, slot, id) {
        if deadline < now() {
            return Err(violation("no checkpoint was written"));
        }
        cluster.run_for(POLL_INTERVAL).await?;
    }
    Ok(())
}

fn has_checkpoint(cluster: &Cluster, slot: usize, id: i64) -> bool {
    let (member, _) = cluster.net.server_at(slot).expect("all members run");
    member.store().lease(LeaseId(id)).is_some_and(|row| 0 < row.remaining)
}

fn set_sync_millis(cluster: &Cluster, millis: u64) {
    cluster.worlds.iter().for_each(|world| world.machine().lock().faults.sync_millis = millis);
}

fn violation(message: &str) -> Violation {
    Violation::new(Invariant::Lease, message.to_owned()).with_time(now())
}
