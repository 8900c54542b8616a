//! Renews thousands of leases on slow disks, long round trips and drifting clocks, while leadership moves.
//!
//! A quorum is always healthy, so no lease may be lost. The clients then stop, and every lease must expire on time.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use detcd_core::ids::LeaseId;
use detcd_core::raft::failover::CONFIRMATION_WINDOW;
use detcd_io::store::leases::LeaseSettings;
use detcd_member::compose::lease_settings;
use detcd_proto::etcdserverpb as pb;
use detcd_services::lease::{Leases, RENEWAL_AGE_MAX};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use madsim::runtime::Handle;

use super::members::Cluster;
use crate::check::quiet_period::QuietPeriod;
use crate::check::renewals::{Refresh, RenewalOracle};
use crate::check::{Invariant, Violation};
use crate::clients::Client;
use crate::clients::context::ClientContext;
use crate::clients::keep_alive::{self, KeepAliveStream};
use crate::clients::local_client::LocalClient;
use crate::machine::Crash;
use crate::mutants::Mutant;
use crate::random::{pick, rng_for};
use crate::record::leases::now;
use crate::record::{Recorder, Trace, TraceOutput};
use crate::scenario::cluster::{ClusterOptions, NetworkFaults};
use crate::scenario::options::{Features, Kind, Options, Weights};
use crate::supervise::{Members as _, client_context, run_on_thread, stop_and_check};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONCURRENT_GRANTS: usize = 500;
const TRANSFERS: usize = 20;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Covers the last renewals in flight, and committing the revocations.
const EXPIRY_SLACK: Duration = Duration::from_secs(2);
const EXPIRIES_PER_SECOND: u64 = 10_000;

/// What happens while the leases are renewed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Disruption {
    None,
    /// The leader's syncs take this many milliseconds from now on.
    SlowLeader(u64),
    /// Each member shuts down gracefully and restarts, starting with the leader.
    RollingRestart,
    /// Twenty leadership transfers, this many milliseconds apart.
    Transfers(u64),
    KillLeader,
    /// The leader is cut off right after a renewal. It must not acknowledge the next, however little time has passed.
    IsolateLeader,
    /// The leader serves an etcd follower. It must add no round trip, and stop within an election timeout once cut off.
    EtcdFollower,
    /// The same for an earlier detcd follower, but only within the confirmation window.
    EarlierFollower,
}

#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    pub seed: u64,
    pub members: usize,
    /// The first stream starts at the leader, and each further one at the next member.
    pub streams: i64,
    pub leases_per_stream: i64,
    /// In seconds.
    pub ttl: u64,
    pub round_trip_millis: u64,
    pub sync_millis: u64,
    /// The most by which a lessor's monotonic clock is fast or slow.
    pub drift_per_mille: u32,
    pub disruption: Disruption,
}

impl Scenario {
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let rng = &mut rng_for(seed, "renewal");
        let (disruption, ttl) = match rng.draw(0, 6) {
            0 => (Disruption::None, pick(rng, &[3, 5])),
            1 => (Disruption::SlowLeader(pick(rng, &[200, 900])), pick(rng, &[5, 15])),
            2 => (Disruption::RollingRestart, pick(rng, &[10, 15])),
            3 => (Disruption::KillLeader, 15),
            4 => (Disruption::IsolateLeader, 15),
            _ => (Disruption::Transfers(pick(rng, &[0, 300, 1_000, 2_000])), pick(rng, &[10, 15])),
        };
        let streams = pick(rng, &[1, 3, 10, 50]);
        Self {
            seed,
            members: pick(rng, &[3, 3, 5]),
            streams,
            leases_per_stream: pick(rng, &[50, 1_000, 3_000]) / streams,
            ttl,
            round_trip_millis: pick(rng, &[1, 20, 80, 200]),
            sync_millis: pick(rng, &[0, 10, 50]),
            drift_per_mille: pick(rng, &[0, 50, 200]),
            disruption,
        }
    }

    /// # Errors
    /// An invariant was violated.
    pub fn run(self, output: TraceOutput) -> Result<(), Violation> {
        self.run_with(None, output)
    }

    /// # Errors
    /// An invariant was violated.
    pub fn run_with(self, mutant: Option<Mutant>, output: TraceOutput) -> Result<(), Violation> {
        run_on_thread(self.seed, move || self.run_steps(mutant, Trace::new(output)))?
    }

    pub(super) fn options(&self) -> Options {
        let mut options = crate::sweep::scenario(false);
        (options.kind, options.seed) = (Kind::Cluster, self.seed);
        options.features = Features::preset(options.kind, options.seed);
        options.member.segment_bytes = 4 << 20;
        options.member.snapshot_entries = 100_000;
        options.member.batch.operations = 10_000;
        options.load.weights = Weights { put: 1, range: 0, stream: 0, delete: 0, txn: 0, hash: 0, compact: 0 };
        (options.load.clients, options.load.rate) = (self.members as u64, 10);
        options.cluster = ClusterOptions { members: self.members, ..ClusterOptions::SINGLE_MEMBER };
        options.cluster.clocks.drift = u64::from(self.drift_per_mille);
        options
    }

    async fn run_steps(self, mutant: Option<Mutant>, trace: Trace) -> Result<(), Violation> {
        let options = self.options();
        let recorder = Recorder::default();
        let mut cluster = Cluster::new(&options, mutant, &trace, &recorder);
        let context = client_context(&options, &cluster.worlds, &trace, &recorder);
        let mut rng = rng_for(self.seed, "clocks");
        for world in &mut cluster.worlds {
            let clock_rate = pick(&mut rng, &[1_000 - self.drift_per_mille, 1_000 + self.drift_per_mille]);
            world.lease_settings = Some(LeaseSettings { clock_rate, ..lease_settings(&world.config) });
        }
        cluster.recover().await?;
        let client_node = Handle::current().create_node().name("outside").build();
        let mut holders = Vec::new();
        for stream in 0..self.streams {
            let first_id = 1 + stream * self.leases_per_stream;
            let oracle = self.grant(&context, first_id..first_id + self.leases_per_stream).await;
            let mut members: Vec<_> = (0..self.members).map(|slot| client_of(&cluster, slot)).collect();
            members.rotate_left((leader(&cluster) + stream as usize) % self.members);
            holders.push(client_node.spawn(keep_alive::run(Arc::clone(&context), members, oracle)));
        }
        // Writes make apply wait for the disk.
        let writers: Vec<_> =
            (0..options.load.clients).map(|id| client_node.spawn(Client::new(id, &context).run())).collect();
        let delay_micros = (self.round_trip_millis * 450, self.round_trip_millis * 550);
        cluster.net.set_faults(NetworkFaults { delay_micros, ..NetworkFaults::HEALTHY });
        cluster.worlds.iter().for_each(|world| world.machine().lock().faults.sync_millis = self.sync_millis);

        cluster.run_for(Duration::from_millis(rng.draw(1_000, self.ttl * 1_000))).await?;
        self.disrupt(&mut cluster, &context).await?;
        cluster.run_for(Duration::from_secs(2 * self.ttl)).await?;
        context.shutdown.request();
        let holders = cluster.supervise(POLL_INTERVAL, join_all(holders)).await?;
        let oracles: Result<Vec<_>, _> =
            holders.into_iter().map(|holder| holder.expect("a panic ends the run")).collect();
        self.check_expiry(&mut cluster, &oracles?).await?;

        cluster.clear_faults();
        cluster.net.set_faults(NetworkFaults::HEALTHY);
        cluster.supervise(POLL_INTERVAL, join_all(writers)).await?;
        cluster.run_for(Duration::from_secs(3)).await?;
        cluster.ledger.heal();
        let quiet_period = QuietPeriod::starting_at(recorder.begin());
        cluster.supervise(POLL_INTERVAL, Client::new(options.load.clients, &context).run_operations(4)).await?;
        stop_and_check(&mut cluster, &context, &quiet_period).await
    }

    async fn grant(&self, context: &ClientContext, ids: Range<i64>) -> RenewalOracle {
        let mut oracle = RenewalOracle { ttl: Duration::from_secs(self.ttl), leases: [].into() };
        let requests: Vec<_> = ids.map(|id| pb::LeaseGrantRequest { id, ttl: self.ttl.cast_signed() }).collect();
        let link = context.link();
        for chunk in requests.chunks(CONCURRENT_GRANTS) {
            let sent = now();
            for response in join_all(chunk.iter().map(|request| link.lease_grant(request))).await {
                let id = response.expect("no fault is injected yet").id;
                oracle.leases.insert(id, Refresh { sent, acknowledged: now() });
            }
        }
        oracle
    }

    async fn disrupt(&self, cluster: &mut Cluster, context: &ClientContext) -> Result<(), Violation> {
        let first = leader(cluster);
        match self.disruption {
            Disruption::None => {}
            Disruption::SlowLeader(millis) => cluster.worlds[first].machine().lock().faults.sync_millis = millis,
            Disruption::KillLeader => cluster.worlds[first].machine().crash(Crash::Kill),
            Disruption::IsolateLeader => isolate(cluster, first).await?,
            Disruption::EtcdFollower => serve_etcd_follower(cluster, first).await?,
            Disruption::EarlierFollower => serve_earlier_follower(cluster, first).await?,
            Disruption::RollingRestart => {
                for offset in 0..self.members {
                    cluster.worlds[(first + offset) % self.members].stop().await?;
                    cluster.recover().await?;
                }
            }
            Disruption::Transfers(pause_millis) => {
                for _ in 0..TRANSFERS {
                    let link = context.link();
                    let from = leader(cluster);
                    link.select_member(from);
                    let request = pb::MoveLeaderRequest { target_id: cluster.net.id_at((from + 1) % self.members).0 };
                    let result = tokio::time::timeout(TRANSFER_TIMEOUT, link.move_leader(&request)).await;
                    if !matches!(result, Ok(Ok(_))) {
                        return Err(Violation::new(Invariant::Progress, format!("a transfer failed: {result:?}")));
                    }
                    cluster.run_for(Duration::from_millis(pause_millis)).await?;
                }
            }
        }
        Ok(())
    }

    /// Checks that the abandoned leases expire neither early nor late, by the fastest and the slowest clock.
    async fn check_expiry(&self, cluster: &mut Cluster, oracles: &[RenewalOracle]) -> Result<(), Violation> {
        let lifetime = |clock_rate: u32| Duration::from_secs(self.ttl) * 1_000 / clock_rate;
        let count = (self.streams * self.leases_per_stream).cast_unsigned();
        let backlog = Duration::from_millis(count * 1_000 / EXPIRIES_PER_SECOND);
        let deadline = now() + lifetime(1_000 - self.drift_per_mille) + backlog + EXPIRY_SLACK;
        // The lessor's clock counts whole milliseconds.
        let shortest = lifetime(1_000 + self.drift_per_mille) - Duration::from_millis(1);
        // A renewal may wait at the leader and on its stream.
        let transit = 2 * RENEWAL_AGE_MAX + Duration::from_millis(self.round_trip_millis);
        let (follower, _) = cluster.net.server_at((leader(cluster) + 1) % self.members).expect("all members run");
        while let left @ 1.. = follower.store().leases().len() {
            if deadline < now() {
                return Err(Violation::new(Invariant::Lease, format!("{left} leases outlived {deadline:?}")));
            }
            cluster.run_for(POLL_INTERVAL).await?;
            let exists = |id| follower.store().lease(LeaseId(id)).is_some();
            oracles.iter().try_for_each(|oracle| oracle.check_not_early(now(), shortest, transit, exists))?;
        }
        Ok(())
    }
}

async fn isolate(cluster: &Cluster, leader: usize) -> Result<(), Violation> {
    let mut stream = KeepAliveStream::open(&client_of(cluster, leader)).await.expect("the leader serves");
    stream.send(1);
    stream.receive().await.expect("the leader renews");
    let links = links_of(cluster, leader);
    cluster.net.partition(&links);
    cluster.net.maybe_refuse(&links);
    stream.send(1);
    if let Ok(Some(_)) = tokio::time::timeout(Duration::from_secs(3), stream.receive()).await {
        return Err(Violation::new(Invariant::Lease, "a leader acknowledged a renewal without a quorum".to_owned()));
    }
    cluster.net.heal_partition();
    Ok(())
}

async fn serve_etcd_follower(cluster: &mut Cluster, leader: usize) -> Result<(), Violation> {
    let (member, _) = cluster.net.server_at(leader).expect("the leader runs");
    let renews_at_once =
        || matches!(Leases::new(&member).renew_lease_for_etcd(LeaseId(1)).now_or_never(), Some(Ok(1..)));
    let extension = Duration::from_millis(member.store().lease_settings().lessor_config.extension);
    for _ in 0..100 {
        if !renews_at_once() {
            return Err(Violation::new(Invariant::Lease, "a renewal from etcd had to wait".to_owned()));
        }
        cluster.run_for(extension / 30).await?;
    }
    cluster.net.partition(&links_of(cluster, leader));
    cluster.run_for(extension).await?;
    if renews_at_once() {
        return Err(Violation::new(Invariant::Lease, "a leader renewed beyond its successor's extension".to_owned()));
    }
    cluster.net.heal_partition();
    Ok(())
}

async fn serve_earlier_follower(cluster: &Cluster, leader: usize) -> Result<(), Violation> {
    let (member, node) = cluster.net.server_at(leader).expect("the leader runs");
    let renewals = node.spawn(async move {
        let (leases, started) = (Leases::new(&member), tokio::time::Instant::now());
        let renew = || leases.renew_lease_for_earlier_detcd(LeaseId(1));
        renew().await.expect("the leader renews");
        for _ in 0..100 {
            let (age, is_reused) = (started.elapsed(), matches!(renew().now_or_never(), Some(Ok(1..))));
            if is_reused != (age <= CONFIRMATION_WINDOW) {
                return Err(Violation::new(
                    Invariant::Lease,
                    format!("confirmation reused after {age:?}: {is_reused}"),
                ));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    });
    renewals.await.expect("the leader runs")
}

pub(super) fn links_of(cluster: &Cluster, member: usize) -> Vec<(usize, usize)> {
    let others = (0..cluster.worlds.len()).filter(|slot| *slot != member);
    others.flat_map(|slot| [(member, slot), (slot, member)]).collect()
}

pub(super) fn leader(cluster: &Cluster) -> usize {
    cluster.ledger.leader().expect("the cluster has had a leader")
}

pub(super) fn client_of(cluster: &Cluster, slot: usize) -> LocalClient {
    cluster.worlds[slot].endpoints().local_client.clone()
}
