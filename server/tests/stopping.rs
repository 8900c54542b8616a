//! Tests requests that are in flight or arrive after the member has stopped.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use detcd_core::ids::{LeaseId, MemberId};
use detcd_core::mvcc::index::IndexLoader;
use detcd_core::raft;
use detcd_io::boot::execute::{Start, boot};
use detcd_io::boot::machine::Machine;
use detcd_io::disk::RealDisk;
use detcd_io::driver::Peers;
use detcd_io::entropy::Entropy;
use detcd_io::memory::MemoryBudget;
use detcd_io::peer::{Directory, NoPeers, inbox};
use detcd_io::store::lmdb::Lmdb;
use detcd_io::wal::SEGMENT_BYTES;
use detcd_server::auth::Caller;
use detcd_server::cluster::forward::NoMembers;
use detcd_server::compose::{Assembled, Surroundings, assemble, lease_rules};
use detcd_server::config::{self, Config, Request};
use tokio::time::timeout;

fn config(directory: &Path) -> Box<Config> {
    let arguments = [format!("--data-dir={}", directory.join("data").display())];
    match config::read(&arguments, &[], |path| std::fs::read(path)).result {
        Ok(Request::Start(config)) => config,
        other => panic!("{other:?}"),
    }
}

/// Assembles a member without running any of its tasks.
async fn assembled(config: &Config) -> Assembled<RealDisk, Lmdb> {
    let disk = RealDisk::default();
    let start = Start {
        places: config.data.places.clone(),
        asked: config.asked.clone(),
        machine: Machine { arch: "amd64".to_owned(), unsupported_arch: None, fd_limit: 1 << 16 },
        segment_bytes: SEGMENT_BYTES,
        raft: raft::Config::new(MemberId(0)),
        leases: lease_rules(config),
        gathered_rows_max: IndexLoader::ROWS_MAX,
    };
    let booted = boot(&disk, &start, |directory| async move { Lmdb::open_on(disk, &directory) }).await;
    let booted = booted.unwrap_or_else(|error| panic!("{error}"));
    let (_, arrivals) = inbox();
    let directory = Directory::new(booted.metadata.cluster, booted.metadata.member);
    let peers = Peers { transport: Arc::new(NoPeers), arrivals, directory, first: Vec::new() };
    let memory = MemoryBudget::new(config.limits.memory);
    let surroundings =
        Surroundings { entropy: Entropy::seeded(1), wall_millis: 1, peers, forward: Arc::new(NoMembers), memory };
    assemble(booted, config, surroundings)
}

#[tokio::test]
async fn nobody_waits_for_a_lease_once_the_driver_is_gone() {
    let directory = tempfile::tempdir().unwrap();
    let Assembled { driver, member, .. } = assembled(&config(directory.path())).await;
    let (waiting, lease) = (member.clone(), LeaseId(7));
    let waits = tokio::spawn(async move { waiting.renew_lease(&Caller::MEMBER, lease).await.map(drop) });
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!waits.is_finished(), "there is no leader yet");
    drop(driver);
    let soon = Duration::from_secs(3);
    assert!(soon < member.limits().timeout);
    let answers = [
        timeout(soon, waits).await.expect("it ends").unwrap(),
        timeout(soon, member.renew_lease(&Caller::MEMBER, lease)).await.expect("it ends").map(drop),
        timeout(soon, member.look_at_lease(&Caller::MEMBER, lease, true)).await.expect("it ends").map(drop),
    ];
    for answer in answers {
        assert_eq!(answer.unwrap_err().message(), "etcdserver: server stopped");
    }
}
