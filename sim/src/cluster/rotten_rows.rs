//! Flips a bit in one member's store, and checks that corruption detection identifies that member and no other.
//!
//! First the seed's faults and workload run with the corruption check enabled, which must raise no alarm. Then one row
//! is corrupted, on a follower or on the leader.

use std::time::Duration;

use bytes::Bytes;
use detcd_core::command::AlarmKind;
use detcd_core::ids::MemberId;
use detcd_io::store::buckets::Bucket;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb::KeyValue;
use detcd_server::corruption::place::Place;
use prost::Message as _;

use super::members::Cluster;
use super::sweep::LOOK;
use crate::check::{Promise, Violation};
use crate::clients::context::ClientContext;
use crate::clients::link::Link;
use crate::clients::start::Clients;
use crate::machine::{Crash, Machine};
use crate::options::{Kind, Options, dice_of};
use crate::overrides::Overrides;
use crate::record::{Lines, Recorder, Trace};
use crate::run::{Members as _, on_thread};

/// A short run with fixed membership, in which nothing is compacted or rejected after the clients have finished.
const OVERRIDES: &str = "operations,laggard,quota,retention,crowd,large-values,trouble=10,rate=60";
/// Interval between corruption checks.
const PAUSE: Duration = Duration::from_millis(700);
/// Time for the rows to reach every member's store.
const SETTLE: Duration = Duration::from_secs(6);
/// Time for the slowest compaction, and for the leader to check twice and locate the difference.
const FOUND_WITHIN: Duration = Duration::from_secs(30);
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
pub fn play(seed: u64, check: Check, lines: Lines) -> Result<bool, Violation> {
    let mut options = Overrides::parse(OVERRIDES).expect("known words").of(Kind::Cluster, seed);
    options.cluster.members = options.cluster.members.max(3);
    on_thread(seed, move || async move { acts(&options, check, Trace::new(lines)).await })?
}

async fn acts(options: &Options, check: Check, trace: Trace) -> Result<bool, Violation> {
    let recorder = Recorder::default();
    let mut cluster = Cluster::new(options, None, &trace, &recorder);
    for features in cluster.worlds.iter_mut().map(|world| &mut world.config.features) {
        match check {
            Check::Initial => features.compares_at_start = true,
            Check::Periodic => features.compares_data = Some(PAUSE),
            Check::Compactions => features.compares_compactions = Some(PAUSE),
        }
    }
    let context = ClientContext::new(options, &cluster.worlds, &trace, &recorder);
    let clients = Clients::start(&context, || cluster.start_operators(&context));
    cluster.inject_faults(options).await?;
    cluster.heal(&context).await?;
    cluster.wait_for(clients.end()).await?;
    expect_alarms(&cluster, &[])?;

    cluster.accompany(LOOK, write_rows(context.link())).await?;
    cluster.rest(SETTLE).await?;
    let mut dice = dice_of(options.seed, "rows\0\0");
    let (place, key) = (dice.draw(0, options.cluster.members as u64 - 1) as usize, key(dice.draw(1, ROWS)));
    let (id, leader) = (cluster.net.id_at(place), cluster.ledger.leader().expect("there is one"));
    let revision = rot(cluster.worlds[place].machine(), &key, dice.draw(0, 63));
    let begins = match check {
        Check::Initial => return expect_no_start(&mut cluster, place).await.map(|()| place == leader),
        Check::Periodic => Place::Revision(revision, [key.clone(), key]),
        Check::Compactions => {
            cluster.accompany(LOOK, compact(context.link(), revision)).await?;
            Place::UpTo(revision)
        }
    };
    cluster.rest(FOUND_WITHIN).await?;
    expect_alarms(&cluster, &[id])?;
    let found = cluster.net.housed(leader).expect("it runs").0.counters().corruption.read();
    if !found.iter().map(|(id, finding)| (*id, finding.place.as_ref())).eq([(id, Some(&begins))]) {
        return Err(broken(format!("{id} differs from {begins:?} on, and the leader found {found:?}")));
    }
    Ok(place == leader)
}

fn key(number: u64) -> Bytes {
    format!("row {number}").into()
}

async fn write_rows(link: Link) {
    for number in 1..=ROWS {
        let put = pb::PutRequest { key: key(number), value: vec![0; 8].into(), ..Default::default() };
        link.put(&put).await.expect("all is healed");
    }
}

async fn compact(link: Link, revision: i64) {
    link.compact(&pb::CompactionRequest { revision, physical: false }).await.expect("all is healed");
}

/// Flips a bit in the stored value of a key, and returns the row's revision.
fn rot(machine: &Machine, key: &Bytes, bit: u64) -> i64 {
    let (mut inner, mut revision) = (machine.look(), None);
    for (_, row) in inner.stores.values_mut().filter_map(|tables| tables.get_mut(&Bucket::Key)).flatten() {
        let stored = KeyValue::decode(row.clone()).expect("a row");
        if stored.key == key {
            revision = Some(stored.mod_revision);
            *row = KeyValue { value: (1_u64 << bit).to_be_bytes().to_vec().into(), ..stored }.encode_to_vec().into();
        }
    }
    revision.expect("the row has reached the store")
}

/// Checks that every member has a CORRUPT alarm for exactly these members.
fn expect_alarms(cluster: &Cluster, wrong: &[MemberId]) -> Result<(), Violation> {
    for (member, _) in (0..cluster.worlds.len()).filter_map(|place| cluster.net.housed(place)) {
        let alarms = member.store().alarms();
        let corrupt = alarms.iter().filter(|alarm| alarm.kind == AlarmKind::Corrupt);
        let accused: Vec<MemberId> = corrupt.map(|alarm| alarm.member).collect();
        if accused != wrong {
            return Err(broken(format!("{wrong:?} hold other data, and {accused:?} are accused")));
        }
    }
    Ok(())
}

/// Checks that a healthy member can restart alongside the corrupt member at `place`, and that the corrupt member
/// cannot.
async fn expect_no_start(cluster: &mut Cluster, place: usize) -> Result<(), Violation> {
    cluster.worlds[usize::from(place == 0)].crash(Crash::Kill).await;
    cluster.recover().await?;
    cluster.worlds[place].crash(Crash::Kill).await;
    match cluster.worlds[place].recover().await {
        Err(refused) if refused.promise == Promise::Corruption => Ok(()),
        Err(other) => Err(other),
        Ok(()) => Err(broken("a member with a rotten row starts".to_owned())),
    }
}

fn broken(what: String) -> Violation {
    Violation::new(Promise::Corruption, what)
}
