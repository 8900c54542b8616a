//! A cluster backs up through wrong clocks, outages, failovers, damage and a rival, and then all members stop.
//!
//! The load is light, so that a run covers several retention periods.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use detcd_backup::archive::object_name;
use detcd_core::backup::ownership::Claim;
use detcd_core::backup::record::{Format, Record};
use detcd_core::backup::retention::Retention;
use detcd_core::backup::schedule::BackupPolicy;
use detcd_io::clock::{Instant, wall_millis};
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_server::Kv as _;
use detcd_proto::etcdserverpb::lease_server::Lease as _;
use detcd_services::grpc::kv::KvService;
use detcd_services::grpc::lease::LeaseService;
use tonic::Request;

use super::members::Cluster;
use super::sweep::scenario;
use crate::check::Violation;
use crate::check::backup::violation;
use crate::check::backup_times::{Acknowledged, TimelineView};
use crate::machine::Crash;
use crate::member::backup::SimBucket;
use crate::member::operator_commands::DesiredState;
use crate::mutants::Mutant;
use crate::random::{chance, pick, rng_for};
use crate::record::{Recorder, Trace, TraceOutput};
use crate::scenario::options::Options;
use crate::supervise::{Members as _, run_on_thread};

const RETENTION: Duration = Duration::from_mins(1);
const POLICY: BackupPolicy = BackupPolicy {
    interval: Duration::from_secs(3),
    snapshot_interval: Duration::from_secs(15),
    retention: Retention { age: Some(RETENTION), snapshots: None },
};
const MONTH_MILLIS: i64 = 30 * 86_400_000;

/// The clocks that are wrong at times.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum WrongClocks {
    Member(usize),
    Storage,
    AllMembers,
    /// As with a local directory.
    All,
}

struct Run {
    cluster: Cluster,
    bucket: SimBucket,
    rng: Entropy,
    size: usize,
    wrong_clocks: WrongClocks,
    acknowledged: Arc<Mutex<Acknowledged>>,
    last_lease: i64,
}

/// Returns whether restore points have expired.
///
/// # Errors
/// An invariant was violated.
pub fn run_scenario(seed: u64, mutant: Option<Mutant>, output: TraceOutput) -> Result<bool, Violation> {
    let mut rng = rng_for(seed, "backup");
    let size = pick(&mut rng, &[1, 3, 3, 3, 5]);
    let mut options = Options { seed, ..scenario() };
    (options.cluster.members, options.features.backup) = (size, true);
    (options.member.snapshot_entries, options.member.segment_bytes) = (1_000, 64 << 10);
    run_on_thread(seed, move || async move {
        let mut cluster = Cluster::new(&options, mutant, &Trace::new(output), &Recorder::default());
        let bucket =
            cluster.worlds[0].shared.node_config.as_ref().and_then(|node| node.bucket.clone()).expect("backup is on");
        bucket.lock().policy = POLICY;
        let upgrades = 1 < size && seed.is_multiple_of(7);
        bucket.lock().has_old_peers = upgrades;
        cluster.recover().await?;
        let leader = WrongClocks::Member(cluster.ledger.leader().expect("the cluster has recovered"));
        let wrong_clocks =
            pick(&mut rng, &[leader, leader, WrongClocks::Storage, WrongClocks::AllMembers, WrongClocks::All]);
        let mut run = Run { cluster, bucket, rng, size, wrong_clocks, acknowledged: Arc::default(), last_lease: 0 };
        run.write_for(12).await?;
        if upgrades {
            run.upgrade().await?;
        }
        let first = run.view()?.oldest_revision();
        for _ in 0..4 {
            run.inject_fault().await?;
            run.write_for(12).await?;
            run.check_times()?;
        }
        let has_expired = first < run.view()?.oldest_revision();
        match run.rng.draw(0, 3) {
            0 => run.damage().await?,
            1 => run.add_rival().await?,
            2 if 1 < size => run.cluster.worlds[run.cluster.ledger.leader().unwrap_or(0)].decommission().await,
            _ => {}
        }
        run.stop_all().await.map(|()| has_expired)
    })?
}

fn lock(acknowledged: &Mutex<Acknowledged>) -> MutexGuard<'_, Acknowledged> {
    acknowledged.lock().expect("a panic ends the run")
}

impl Run {
    fn view(&self) -> Result<TimelineView, Violation> {
        TimelineView::newest(self.bucket.lock().objects.clone())
    }

    /// Sends a put to any member, and sometimes grants or revokes a lease.
    fn write(&mut self) {
        let slot = self.rng.draw(0, self.size as u64 - 1) as usize;
        let Some((member, node)) = self.cluster.net.server_at(slot) else { return };
        self.last_lease += 1;
        let (id, acknowledged) = (self.last_lease, Arc::clone(&self.acknowledged));
        let (grants, revoked) = (chance(&mut self.rng, 300), self.rng.draw(0, id as u64) as i64);
        node.spawn(async move {
            let (sent, put) = (wall_millis(), pb::PutRequest { key: "k".into(), ..Default::default() });
            if let Ok(response) = KvService::new(member.clone()).put(Request::new(put)).await {
                let revision = response.into_inner().header.unwrap_or_default().revision;
                lock(&acknowledged).puts.insert(revision, [sent, wall_millis()]);
            }
            let leases = LeaseService::new(member);
            if grants && leases.lease_grant(Request::new(pb::LeaseGrantRequest { id, ttl: 100_000 })).await.is_ok() {
                lock(&acknowledged).leases.insert(id, true);
            }
            if lock(&acknowledged).leases.get(&revoked) == Some(&true) {
                lock(&acknowledged).leases.remove(&revoked);
                if leases.lease_revoke(Request::new(pb::LeaseRevokeRequest { id: revoked })).await.is_ok() {
                    lock(&acknowledged).leases.insert(revoked, false);
                }
            }
        });
    }

    async fn write_for(&mut self, seconds: u64) -> Result<(), Violation> {
        let start = |run: &Self| run.view().ok().and_then(|view| Some((view.id, view.oldest_revision()?)));
        let mut before = start(self);
        for _ in 0..seconds {
            self.write();
            self.cluster.run_for(Duration::from_secs(1)).await?;
            let after = start(self);
            if let Some((before, after)) = before.zip(after).filter(|(before, after)| before.0 == after.0)
                && before < after
            {
                lock(&self.acknowledged).check_expiry(after.1, RETENTION)?;
            }
            before = after;
        }
        Ok(())
    }

    /// The format must change after the peers' upgrade, and in a way that an old reader notices.
    async fn upgrade(&mut self) -> Result<(), Violation> {
        // The peers may not have responded before the first listing.
        self.write_for(60).await?;
        let before = self.view()?.visible_format()?;
        self.bucket.lock().has_old_peers = false;
        for _ in 0..80 {
            self.write_for(1).await?;
            self.view()?.visible_format()?;
        }
        match (before, self.view()?.visible_format()?) {
            (1, 2) => Ok(()),
            formats => Err(violation(format!("the formats before and after the upgrade are {formats:?}"))),
        }
    }

    fn check_times(&self) -> Result<(), Violation> {
        // Without any correct clock, nothing shows the true time.
        if self.wrong_clocks == WrongClocks::All {
            return Ok(());
        }
        lock(&self.acknowledged)
            .check_times(&self.view()?, self.size == 1 || self.wrong_clocks == WrongClocks::AllMembers)
    }

    fn set_clocks(&mut self) {
        let members = (0..self.size).map(Some);
        let (clocks, error): (Vec<Option<usize>>, i64) =
            match (self.wrong_clocks, pick(&mut self.rng, &[600_000, MONTH_MILLIS])) {
                (WrongClocks::Member(slot), error) => (vec![Some(slot)], error),
                (WrongClocks::Storage, error) => (vec![None], error),
                (WrongClocks::AllMembers, error) => (members.collect(), error),
                (WrongClocks::All, error) => (members.chain([None]).collect(), error),
            };
        // If all clocks jump forward a little at each restart, nothing distinguishes that from downtime.
        let behind = if self.wrong_clocks == WrongClocks::All { MONTH_MILLIS } else { error };
        let error = pick(&mut self.rng, &[0, error, -behind]);
        self.cluster.worlds[0].machine().lock().trace.log(|| format!("clocks of {:?}: {error} ms", self.wrong_clocks));
        self.bucket.lock().clock_errors = clocks.into_iter().map(|clock| (clock, error)).collect();
    }

    async fn inject_fault(&mut self) -> Result<(), Violation> {
        self.set_clocks();
        let leader = self.cluster.ledger.leader().unwrap_or(0);
        match self.rng.draw(0, 4) {
            0 => {
                self.bucket.lock().is_down = true;
                self.write_for(18).await?;
                if 1 < self.size && chance(&mut self.rng, 500) {
                    self.cluster.worlds[leader].decommission().await;
                }
                self.write_for(6).await?;
                self.bucket.lock().is_down = false;
                self.write_for(10).await?;
                self.cluster.worlds[leader].desired_state = DesiredState::Running;
            }
            1 => {
                self.bucket.lock().heals_at = Instant::now() + Duration::from_secs(15);
                self.write_for(15).await?;
            }
            2 => self.cluster.worlds[leader].crash(pick(&mut self.rng, &[Crash::Kill, Crash::Stop])).await,
            3 => {
                self.stop_all().await?;
                self.cluster.worlds[..self.size]
                    .iter_mut()
                    .for_each(|world| world.desired_state = DesiredState::Running);
            }
            _ => self.cluster.run_for(Duration::from_secs(20)).await?,
        }
        self.cluster.recover().await
    }

    /// Empties or removes every snapshot for longer than the interval between listings. The leader must notice.
    async fn damage(&mut self) -> Result<(), Violation> {
        let removes = chance(&mut self.rng, 500);
        for _ in 0..1_300 {
            self.bucket.lock().objects.0.retain(|name, (contents, _)| {
                let is_snapshot = name.contains("/snapshots/");
                contents.truncate(if is_snapshot { 0 } else { usize::MAX });
                !(is_snapshot && removes)
            });
            self.cluster.run_for(Duration::from_millis(100)).await?;
            let mut members = (0..self.size).filter_map(|slot| self.cluster.net.server_at(slot));
            if members.any(|(member, _)| {
                member.backup_status().borrow().as_ref().is_some_and(|status| 0 < status.damage_found)
            }) {
                return Ok(());
            }
        }
        Err(violation("unnoticed damage: all snapshots are gone".to_owned()))
    }

    /// A copy of the cluster claims the timeline in the same term.
    async fn add_rival(&mut self) -> Result<(), Violation> {
        let timeline = self.view()?.id;
        let term = self.cluster.net.server_at(0).map_or(u64::MAX, |(member, _)| member.driver().state().term().0);
        let name = object_name(timeline, &Record::Claim(Claim { term, nonce: 1 }, Format::V2).name());
        self.bucket.lock().objects.0.insert(name, (Bytes::new(), wall_millis()));
        let names = |run: &Self| {
            let objects = run.bucket.lock().objects.listing(&object_name(timeline, ""), "");
            objects.into_iter().map(|object| object.name).collect::<Vec<_>>()
        };
        self.write_for(1).await?;
        let before = names(self);
        self.write_for(20).await?;
        if names(self) != before || self.view()?.id == timeline {
            return Err(violation("broken fence: the leader has not left its rival's timeline".to_owned()));
        }
        Ok(())
    }

    /// Stops the members under load, at once or in quick succession.
    async fn stop_all(&mut self) -> Result<(), Violation> {
        let pause = pick(&mut self.rng, &[0, 0, 1, 5, 30, 300]);
        let first = self.rng.draw(0, self.size as u64) as usize;
        for slot in first..first + self.size {
            let world = &mut self.cluster.worlds[slot % self.size];
            world.desired_state = DesiredState::Idle;
            world.machine().crash(Crash::Stop);
            for _ in 0..pause.min(4) {
                self.write();
                self.cluster.run_for(Duration::from_millis(pause)).await?;
            }
            self.write();
        }
        for _ in 0..600 {
            self.cluster.run_for(Duration::from_millis(100)).await?;
            if !self.cluster.worlds.iter().any(|world| world.is_up()) {
                return lock(&self.acknowledged).check_complete(&self.view()?);
            }
        }
        Err(violation("the members have not stopped".to_owned()))
    }
}
