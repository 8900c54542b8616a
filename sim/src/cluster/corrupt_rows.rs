//! Flips a bit in one member's store, and checks that corruption detection identifies that member and no other.
//!
//! First the seed's faults and workload run with the corruption check enabled, which must raise no alarm. Then one row
//! is corrupted, on a follower or on the leader.

use std::time::Duration;

use bytes::Bytes;
use detcd_core::command::AlarmKind;
use detcd_core::ids::MemberId;
use detcd_io::store::backend::RawRow;
use detcd_io::store::buckets::Bucket;
use detcd_io::store::checked;
use detcd_io::store::checked::map::MapTables;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb::KeyValue;
use detcd_services::stats::findings::Divergence;
use prost::Message as _;

use super::members::Cluster;
use super::sweep::POLL_INTERVAL;
use crate::check::{Invariant, Violation};
use crate::clients::link::Link;
use crate::clients::start::Clients;
use crate::machine::{Crash, Machine};
use crate::random::rng_for;
use crate::record::{Recorder, Trace, TraceOutput};
use crate::scenario::options::{Kind, Options};
use crate::scenario::overrides::Overrides;
use crate::supervise::{Members as _, client_context, run_on_thread};

/// A short run with fixed membership, in which nothing is compacted or rejected after the clients have finished.
const OVERRIDES: &str = "operations,store-faults,laggard,quota,retention,crowd,large-values,trouble=10,rate=60";
/// Interval between corruption checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(700);
/// Time for the rows to reach every member's store.
const SETTLE_TIME: Duration = Duration::from_secs(6);
/// Time for the slowest compaction, and for the leader to check twice and locate the difference.
const DETECTION_TIME: Duration = Duration::from_secs(30);
/// The number of rows written. One of them is corrupted.
const ROWS: u64 = 20;

/// The corruption check under test.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Check {
    /// `InitialCorruptCheck`.
    Initial,
    /// `--corrupt-check-time`.
    Periodic,
    /// `CompactHashCheck`.
    Compactions,
}

/// Runs the scenario and returns whether the corrupt row was on the leader.
///
/// # Errors
/// An invariant was violated.
pub fn run_scenario(seed: u64, check: Check, lines: TraceOutput) -> Result<bool, Violation> {
    let mut options = Overrides::parse(OVERRIDES).expect("the overrides are valid").options_for(Kind::Cluster, seed);
    options.cluster.members = options.cluster.members.max(3);
    run_on_thread(seed, move || async move { run_steps(&options, check, Trace::new(lines)).await })?
}

async fn run_steps(options: &Options, check: Check, trace: Trace) -> Result<bool, Violation> {
    let recorder = Recorder::default();
    let mut cluster = Cluster::new(options, None, &trace, &recorder);
    for features in cluster.worlds.iter_mut().map(|world| &mut world.config.features) {
        match check {
            Check::Initial => features.initial_corrupt_check = true,
            Check::Periodic => features.corrupt_check_interval = Some(CHECK_INTERVAL),
            Check::Compactions => features.compact_hash_check_interval = Some(CHECK_INTERVAL),
        }
    }
    let context = client_context(options, &cluster.worlds, &trace, &recorder);
    let clients = Clients::start(&context, || cluster.start_operators(&context));
    cluster.inject_faults(options).await?;
    cluster.heal(&context).await?;
    cluster.wait_for(clients.stop()).await?;
    expect_alarms(&cluster, &[])?;

    cluster.supervise(POLL_INTERVAL, write_rows(context.link())).await?;
    cluster.run_for(SETTLE_TIME).await?;
    let mut rng = rng_for(options.seed, "rows\0\0");
    let slot = rng.draw(0, options.cluster.members as u64 - 1) as usize;
    let key = key(rng.draw(1, ROWS));
    let id = cluster.net.id_at(slot);
    let leader = cluster.ledger.leader().expect("the cluster has a leader");
    let revision = flip_bit(cluster.worlds[slot].machine(), &key, rng.draw(0, 63));
    let expected = match check {
        Check::Initial => return expect_startup_failure(&mut cluster, slot).await.map(|()| slot == leader),
        Check::Periodic => Divergence::Revision(revision, [key.clone(), key]),
        Check::Compactions => {
            cluster.supervise(POLL_INTERVAL, compact(context.link(), revision)).await?;
            Divergence::AtOrBefore(revision)
        }
    };
    cluster.run_for(DETECTION_TIME).await?;
    expect_alarms(&cluster, &[id])?;
    let findings = cluster.net.server_at(leader).expect("the leader is running").0.counters().corruption.read();
    if !findings.iter().map(|(id, finding)| (*id, finding.divergence.as_ref())).eq([(id, Some(&expected))]) {
        return Err(corruption_violation(format!("{id} diverges at {expected:?}, but the leader found {findings:?}")));
    }
    Ok(slot == leader)
}

fn key(number: u64) -> Bytes {
    format!("row {number}").into()
}

async fn write_rows(link: Link) {
    for number in 1..=ROWS {
        let put = pb::PutRequest { key: key(number), value: vec![0; 8].into(), ..Default::default() };
        link.put(&put).await.expect("all faults are healed");
    }
}

async fn compact(link: Link, revision: i64) {
    link.compact(&pb::CompactionRequest { revision, physical: false }).await.expect("all faults are healed");
}

/// Flips a bit in the value of a key, as faulty memory would before the checksum is computed. Returns the revision.
fn flip_bit(machine: &Machine, key: &Bytes, bit: u64) -> i64 {
    let stores = &mut machine.lock().stores;
    let mut revision = None;
    for (inode, tables) in &mut stores.tables {
        let mut rows = Vec::new();
        for (&bucket, table) in tables {
            for (row_key, row) in table {
                if bucket == Bucket::Key
                    && let Ok(stored) = KeyValue::decode(row.clone())
                    && stored.key == key
                {
                    revision = Some(stored.mod_revision);
                    *row = KeyValue { value: (1_u64 << bit).to_be_bytes().to_vec().into(), ..stored }
                        .encode_to_vec()
                        .into();
                }
                rows.push(RawRow { bucket, key: row_key.clone(), value: Some(row.clone()) });
            }
        }
        let stored = stores.checked.entry(*inode).insert_entry(MapTables::default()).into_mut();
        checked::write_rows(stored, &rows).expect("an empty store is intact");
    }
    revision.expect("the row has reached the store")
}

/// Checks that every member has a CORRUPT alarm for exactly these members.
fn expect_alarms(cluster: &Cluster, expected: &[MemberId]) -> Result<(), Violation> {
    for (member, _) in (0..cluster.worlds.len()).filter_map(|slot| cluster.net.server_at(slot)) {
        let alarms = member.store().alarms();
        let corrupt = alarms.iter().filter(|timer| timer.kind == AlarmKind::Corrupt);
        let alarmed: Vec<MemberId> = corrupt.map(|timer| timer.member).collect();
        if alarmed != expected {
            return Err(corruption_violation(format!("expected CORRUPT alarms for {expected:?}, got {alarmed:?}")));
        }
    }
    Ok(())
}

/// Checks that a healthy member can restart alongside the corrupt member at `place`, and that the corrupt member
/// cannot.
async fn expect_startup_failure(cluster: &mut Cluster, slot: usize) -> Result<(), Violation> {
    cluster.worlds[usize::from(slot == 0)].crash(Crash::Kill).await;
    cluster.recover().await?;
    cluster.worlds[slot].crash(Crash::Kill).await;
    match cluster.worlds[slot].recover().await {
        Err(violation) if violation.invariant == Invariant::Corruption => Ok(()),
        Err(other) => Err(other),
        Ok(()) => Err(corruption_violation("a member with a corrupt row started".to_owned())),
    }
}

fn corruption_violation(description: String) -> Violation {
    Violation::new(Invariant::Corruption, description)
}
