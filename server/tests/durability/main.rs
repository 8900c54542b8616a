//! Tests a member's disk guarantees: no write is acknowledged before it is durable, the disk is not touched after a
//! failure, and a full disk rejects puts while reads continue.
//!
//! The clock is paused and advances only when all tasks are idle, so every wait is deterministic. These tests
//! have their own binary, because a child process of another test would briefly inherit their file locks.
#![allow(clippy::unwrap_used)]

mod admission;
mod disk;
mod member;
mod promises;
mod stopping;

use std::time::Duration;

use detcd_config::Config;
use detcd_io::fault::Fault;
use detcd_io::limits;
use detcd_io::memory::{Consumer, Shares};
use detcd_io::store::backend::{Backend as _, ScanRange, Visit};
use detcd_io::store::buckets::Bucket;
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_server::Kv as _;
use detcd_proto::etcdserverpb::maintenance_server::Maintenance as _;
use detcd_services::grpc::kv::KvService;
use detcd_services::grpc::maintenance::MaintenanceService;
use tonic::{Code, Request, Status};

use crate::member::{Storage, TestMember, settle};

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

fn value(number: usize) -> String {
    format!("<value {number:04}>")
}

fn assert_no_space(result: &Result<(), Status>) {
    let status = result.as_ref().expect_err("the disk is full");
    assert_eq!((status.code(), status.message()), (Code::ResourceExhausted, NO_SPACE));
}

/// Issues puts until one is rejected.
async fn put_until_refused(node: &TestMember) -> Result<(), Status> {
    for number in 0..200 {
        node.put(value(number)).await.unwrap()?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn put_is_acknowledged_only_after_its_sync() {
    let storage = Storage::new();
    let node = storage.start().await;
    settle().await;
    storage.disk.block_syncs();
    let before = storage.disk.syncs_started();

    let first = node.put(value(0));
    settle().await;
    assert_eq!(storage.disk.syncs_started(), before + 1);
    assert!(!first.is_finished(), "its sync has not returned");
    // So many fit into the smallest window of proposals.
    let others: Vec<_> = (1..=25).map(|number| node.put(value(number))).collect();
    settle().await;
    assert_eq!(storage.disk.syncs_started(), before + 1, "one sync at a time");

    storage.disk.release_one_sync();
    settle().await;
    assert!(first.is_finished());
    assert!(storage.disk.has_durable(value(0).as_bytes()));
    assert!(!others.iter().any(|put| put.is_finished()), "they were written after that sync began");
    assert!(!storage.disk.has_durable(value(1).as_bytes()));

    storage.disk.release_one_sync();
    settle().await;
    assert_eq!(storage.disk.syncs_started(), before + 2, "waiting puts share one sync");
    for (number, put) in others.into_iter().enumerate() {
        put.await.unwrap().unwrap();
        assert!(storage.disk.has_durable(value(number + 1).as_bytes()));
    }
}

#[tokio::test(start_paused = true)]
async fn proposals_wait_while_a_quarter_of_the_raft_log_share_is_not_durable() {
    check_limit_on_entries_that_are_not_durable(Storage::new(), 1).await;
}

#[tokio::test(start_paused = true)]
async fn raft_log_borrows_for_three_quarters_of_its_share_until_they_are_durable() {
    let mut storage = Storage::new();
    storage.configure = |config| config.limits.memory = Shares::of(128 << 20).with_loans();
    check_limit_on_entries_that_are_not_durable(storage, 3).await;
}

async fn check_limit_on_entries_that_are_not_durable(storage: Storage, quarters_of_share: usize) {
    const VALUE_BYTES: usize = 1 << 20;
    let node = storage.start().await;
    let memory = node.member.driver().memory();
    let pinned_max = memory.limit(Consumer::RaftLog) / 4 * quarters_of_share;
    settle().await;
    storage.disk.block_syncs();
    let puts: Vec<_> = (0..pinned_max / VALUE_BYTES + 4).map(|_| node.put(vec![7; VALUE_BYTES])).collect();
    settle().await;
    let used = memory.used(Consumer::RaftLog);
    assert!((pinned_max..pinned_max + VALUE_BYTES + 4096).contains(&used), "{used} bytes");
    for put in puts {
        while !put.is_finished() {
            storage.disk.release_one_sync();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        put.await.unwrap().unwrap();
    }
    assert_eq!(memory.loan(Consumer::RaftLog), 0);
}

#[tokio::test(start_paused = true)]
async fn failed_sync_stops_acknowledgements_and_disk_writes() {
    let storage = Storage::new();
    let node = storage.start().await;
    settle().await;
    storage.disk.block_syncs();
    storage.disk.memory.fail_syncs(1);
    let first = node.put(value(0));
    settle().await;
    let second = node.put(value(1));
    settle().await;
    storage.disk.release_one_sync();
    settle().await;
    let operations = storage.disk.operations();

    for put in [first, second] {
        let status = put.await.unwrap().expect_err("its sync failed or never ran");
        assert_eq!(status.message(), "etcdserver: server stopped");
    }
    let late = node.put(value(2)).await.unwrap().expect_err("the member has stopped");
    assert_eq!(late.message(), "etcdserver: server stopped");
    assert_eq!(node.get().await.expect_err("reads fail too").message(), "etcdserver: server stopped");
    assert!(matches!(node.driver.await.unwrap(), Err(Fault::Disk { op: "sync", .. })));
    settle().await;
    assert_eq!(storage.disk.operations(), operations, "no I/O after a disk failure");
}

#[tokio::test(start_paused = true)]
async fn full_wal_disk_rejects_puts_until_space_is_freed() {
    let storage = Storage::new();
    let node = storage.start().await;
    node.put(value(0)).await.unwrap().unwrap();
    storage.disk.memory.limit_allocation(Some(0));
    assert_no_space(&put_until_refused(&node).await);
    let last_value = node.get().await.unwrap();
    assert!(last_value.starts_with(b"<value "), "reads still succeed");
    settle().await;
    assert_no_space(&node.put("again").await.unwrap());
    assert_eq!(node.get().await.unwrap(), last_value, "a rejected put has no effect");
    assert!(node.member.driver().state().is_disk_full());
    let request = Request::new(pb::AlarmRequest::default());
    let response = MaintenanceService::new(node.member.clone()).alarm(request).await.unwrap();
    assert!(response.into_inner().alarms.is_empty(), "alarm requests are served, and a full disk raises no alarm");

    storage.disk.memory.limit_allocation(None);
    settle().await;
    assert!(!node.member.driver().state().is_disk_full(), "recovery is automatic");
    node.put("room").await.unwrap().unwrap();
    assert_eq!(node.get().await.unwrap(), "room");
    assert!(!node.driver.is_finished());
}

#[tokio::test(start_paused = true)]
async fn full_backend_rejects_puts_until_space_is_freed() {
    let storage = Storage::new();
    let node = storage.start().await;
    settle().await;
    storage.store.set_full(true);
    node.put("before").await.unwrap().unwrap();
    // The put is in the WAL; the backend commit of its batch fails for lack of space.
    settle().await;
    assert_no_space(&node.put("refused").await.unwrap());
    assert_eq!(node.get().await.unwrap(), "before", "reads still succeed");

    storage.store.set_full(false);
    settle().await;
    node.put("room").await.unwrap().unwrap();
    assert_eq!(node.get().await.unwrap(), "room");
    settle().await;
    drop(node);
    tokio::time::sleep(Duration::from_secs(10)).await;
    let restarted = storage.start().await;
    assert_eq!(restarted.get().await.unwrap(), "room", "the pending batch was committed");
}

#[tokio::test(start_paused = true)]
async fn read_does_not_wait_behind_proposals_while_the_wal_queue_is_full() {
    let storage = Storage::new();
    let node = storage.start().await;
    node.put("before").await.unwrap().unwrap();
    storage.disk.block_syncs();
    let mut puts = Vec::new();
    for number in 0..2 * limits::WAL_BATCHES_MAX {
        puts.push(node.put(value(number)));
        tokio::time::sleep(Duration::from_millis(12)).await;
    }
    assert_eq!(node.get().await.unwrap(), "before");
}

#[tokio::test(start_paused = true)]
async fn queued_put_is_not_proposed_once_its_caller_has_left() {
    let storage = Storage::new();
    let mut node = storage.assemble().await;
    let abandoned = node.put("abandoned");
    let waiting: Vec<_> = (0..=limits::QUEUED_REQUESTS_MAX).map(|number| node.put(value(number))).collect();
    settle().await;
    abandoned.abort();
    settle().await;
    node.start_driver();
    let revision = 1 + waiting.len() as i64;
    for put in waiting {
        put.await.unwrap().unwrap();
    }
    assert_eq!(node.member.store().current(), revision);
}

#[tokio::test(start_paused = true)]
async fn two_starts_at_the_same_wall_time_use_different_request_ids() {
    let storage = Storage::new();
    let first = storage.assemble().await;
    let id = first.member.driver().ticket();
    first.driver.abort();
    drop(first);
    settle().await;
    assert!(1_000_000 < storage.assemble().await.member.driver().ticket().0.abs_diff(id.0));
}

#[tokio::test(start_paused = true)]
async fn alarm_list_of_a_client_records_no_metadata_digest() {
    let node = Storage::new().start().await;
    let request = pb::AlarmRequest { member_id: u64::MAX, ..Default::default() };
    MaintenanceService::new(node.member.clone()).alarm(Request::new(request)).await.unwrap();
    let store = node.member.store();
    assert_eq!(store.metadata_digest_at(store.applied().index), None);
}

#[tokio::test(start_paused = true)]
async fn compaction_of_a_large_store_skips_the_hash_unless_it_is_checked() {
    let large: fn(&mut Config) = |config| config.store.hashed_bytes_max = 0;
    let checked: fn(&mut Config) = |config| {
        (config.store.hashed_bytes_max, config.features.compact_hash_check_interval) = (0, Some(Duration::MAX))
    };
    for (configure, has_hash) in [(large, false), (checked, true), (|_| {}, true)] {
        let storage = Storage { configure, ..Storage::new() };
        let node = storage.start().await;
        node.put("committed").await.unwrap().unwrap();
        settle().await;
        node.put("uncommitted").await.unwrap().unwrap();
        node.put("kept").await.unwrap().unwrap();
        let compaction = Request::new(pb::CompactionRequest { revision: 4, physical: true });
        KvService::new(node.member.clone()).compact(compaction).await.unwrap();
        let mut rows = 0;
        let mut count = |_: &[u8], _: &[u8]| {
            rows += 1;
            Visit::Continue
        };
        storage.store.scan(ScanRange::all(Bucket::Key), &mut count).unwrap();
        assert_eq!((node.member.store().compaction_hash(4).is_some(), rows), (has_hash, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn failed_wal_write_stops_the_member() {
    let storage = Storage::new();
    let node = storage.start().await;
    settle().await;
    storage.disk.fail_writes();
    let status = node.put(value(0)).await.unwrap().expect_err("its WAL write failed");
    assert_eq!(status.message(), "etcdserver: server stopped");
    assert!(matches!(node.driver.await.unwrap(), Err(Fault::Disk { .. })));
}
