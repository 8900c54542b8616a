//! Tests a member whose store pages are not cached, on a disk whose reads hang. Needs root and cgroup v1.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use futures_util::future::join_all;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use super::full::disk::LoopDisk;
use crate::member::{Member, TestDir};

/// Removed when dropped.
struct Cgroup(PathBuf);

impl Cgroup {
    fn create(controller: &str) -> Option<Self> {
        let path = PathBuf::from(format!("/sys/fs/cgroup/{controller}/detcd-cold-{}", std::process::id()));
        fs::create_dir(&path).ok().map(|()| Self(path))
    }

    fn enter(&self) -> String {
        format!("echo $$ >{}/cgroup.procs", self.0.display())
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// Reads of a device hang until this is dropped.
struct Throttle(PathBuf, String);

impl Throttle {
    fn start(cgroup: &Cgroup, mount: &Path) -> Self {
        let device = std::process::Command::new("mountpoint").arg("-d").arg(mount).output().unwrap().stdout;
        let throttle = Self(cgroup.0.join("blkio.throttle.read_bps_device"), String::from_utf8(device).unwrap());
        throttle.set(1);
        throttle
    }

    fn set(&self, bytes_per_second: u64) {
        fs::write(&self.0, format!("{} {bytes_per_second}", self.1.trim())).unwrap();
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cold_reads_of_clients_and_of_apply_block_no_commit_renewal_or_probe() {
    let directory = tempfile::tempdir().unwrap();
    let parts = (LoopDisk::mount(directory.path(), 512), Cgroup::create("blkio"), Cgroup::create("memory"));
    let (Some(disk), Some(io), Some(memory)) = &parts else {
        return println!("SKIPPED: a disk cannot be throttled here");
    };
    let mut test_dir = TestDir::new(directory.path());
    std::os::unix::fs::symlink(&disk.path, test_dir.data_dir()).unwrap();
    test_dir.add_args(&[&format!("--wal-dir={}", directory.path().join("wal").display())]);
    let mut member = Member::run(test_dir.command_after_shell(&format!("{}; {}", io.enter(), memory.enter())));
    test_dir.wait_until_serving(&mut member).await;
    // All requests share one connection.
    let channel = Endpoint::from_shared(format!("http://127.0.0.1:{}", test_dir.client_port)).unwrap().connect_lazy();
    let mut kv = pb::kv_client::KvClient::new(channel.clone());
    kv.put(pb::PutRequest { key: "a".into(), value: "1".into(), ..Default::default() }).await.unwrap();
    // This returns after a commit, so the reads below come from LMDB.
    kv.compact(pb::CompactionRequest { revision: 2, physical: true }).await.unwrap();
    let mut leases = pb::lease_client::LeaseClient::new(channel);
    leases.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap();
    let metrics = test_dir.get(test_dir.client_port, "/metrics");
    let committed = metrics.lines().find_map(|line| line.strip_prefix("etcd_server_proposals_committed_total "));
    let committed: u64 = committed.unwrap().parse().unwrap();
    let throttle = Throttle::start(io, &disk.path);
    fs::write(memory.0.join("memory.force_empty"), "1").unwrap();

    let read = |_| {
        let (mut kv, request) = (kv.clone(), pb::RangeRequest { key: "a".into(), ..Default::default() });
        tokio::spawn(async move { kv.range(request).await.ok().map(|response| response.get_ref().count) })
    };
    let reads: Vec<_> = (0..100).map(read).collect();
    tokio::time::sleep(Duration::from_millis(300)).await;
    let mut swaps = Vec::new();
    for number in 1..=3 {
        let mut kv = kv.clone();
        swaps.push(tokio::spawn(async move { kv.txn(increment(number)).await }));
        test_dir.wait_for_metric(&format!("\netcd_server_proposals_committed_total {}\n", committed + number)).await;
    }
    let (renewals, requests) = mpsc::channel(1);
    let mut renewed = leases.lease_keep_alive(ReceiverStream::new(requests)).await.unwrap().into_inner();
    renewals.send(pb::LeaseKeepAliveRequest { id: 7 }).await.unwrap();
    let renewal = tokio::time::timeout(Duration::from_secs(30), renewed.message()).await.expect("the renewal hangs");
    assert_eq!(renewal.unwrap().unwrap().ttl, 600);
    assert!(test_dir.get(test_dir.client_port, "/livez").starts_with("HTTP/1.1 200"));
    assert!(!reads.iter().any(|read| read.is_finished()), "the pages were cached");

    drop(throttle);
    join_all(swaps).await;
    assert!(join_all(reads).await.into_iter().all(|count| count.unwrap() == Some(1)));
    assert!(kv.txn(increment(4)).await.unwrap().get_ref().succeeded);
}

fn increment(from: u64) -> pb::TxnRequest {
    let compare = pb::Compare {
        key: "a".into(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value(from.to_string().into())),
        ..Default::default()
    };
    let put = pb::PutRequest { key: "a".into(), value: (from + 1).to_string().into(), ..Default::default() };
    let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
    pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() }
}
