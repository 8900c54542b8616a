//! A mixed workload that records what must and what must not be in the store afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Large values overwrite this many keys, so that compactions leave free pages.
const BLOBS: u64 = 8;
const BLOB_BYTES_MAX: u64 = 1 << 20;

/// The results that clients have observed.
#[derive(Default)]
pub(super) struct Ledger {
    /// Keys that must exist, with the lowest possible modification revision.
    present: Mutex<BTreeMap<Bytes, i64>>,
    /// Keys whose deletion was acknowledged, or whose put was refused.
    absent: Mutex<BTreeSet<Bytes>>,
    next_key: AtomicU64,
    pub(super) acknowledged: AtomicU64,
    pub(super) bytes: AtomicU64,
    pub(super) refused: AtomicU64,
}

pub(super) fn put(key: impl Into<Bytes>, bytes: u64) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: detcd_tests::incompressible(bytes as usize).into(), ..Default::default() }
}

impl Ledger {
    /// Runs requests through one member until the task is aborted.
    pub(super) async fn run(self: Arc<Self>, channel: Channel, seed: u64) {
        let mut rng = Entropy::seeded(seed);
        loop {
            let key = Bytes::from(format!("k/{}", self.next_key.fetch_add(1, Ordering::Relaxed)));
            let result = match rng.draw(0, 199) {
                0 => MaintenanceClient::new(channel.clone()).defragment(pb::DefragmentRequest {}).await.map(drop),
                1..=14 => compact(&channel, false).await,
                15..=34 => self.delete(&channel).await,
                35..=49 => self.lease(&channel, key).await,
                50..=99 => self.write(&channel, vec![put(key, rng.draw(0, 2_000))]).await,
                _ => {
                    let blob = put(format!("k/blob/{}", rng.draw(1, BLOBS)), rng.draw(1, BLOB_BYTES_MAX));
                    self.write(&channel, vec![put(key, 8), blob]).await
                }
            };
            let pause = if result.is_ok() { 1 } else { 50 };
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    /// Writes in one transaction. The first key is new.
    async fn write(&self, channel: &Channel, puts: Vec<pb::PutRequest>) -> Result<(), Status> {
        let success = puts.iter().map(|put| pb::RequestOp { request: Some(Request::RequestPut(put.clone())) });
        let txn = pb::TxnRequest { success: success.collect(), ..Default::default() };
        let response = KvClient::new(channel.clone()).txn(txn).await.inspect_err(|status| {
            if status.code() == Code::ResourceExhausted {
                self.refused.fetch_add(1, Ordering::Relaxed);
                self.absent.lock().unwrap().insert(puts[0].key.clone());
            }
        })?;
        let revision = response.into_inner().header.unwrap().revision;
        let mut present = self.present.lock().unwrap();
        for put in puts {
            self.bytes.fetch_add(put.value.len() as u64, Ordering::Relaxed);
            let known = present.entry(put.key).or_default();
            *known = revision.max(*known);
        }
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    async fn delete(&self, channel: &Channel) -> Result<(), Status> {
        let oldest = self
            .present
            .lock()
            .unwrap()
            .first_entry()
            .filter(|entry| entry.key()[2] != b'b')
            .map(|entry| entry.remove_entry());
        let Some((key, _)) = oldest else { return Ok(()) };
        let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
        let deleted = KvClient::new(channel.clone()).delete_range(delete).await?.into_inner().deleted;
        if deleted == 1 {
            self.absent.lock().unwrap().insert(key);
            self.acknowledged.fetch_add(1, Ordering::Relaxed);
        } else {
            // It was lost. The next check reports it.
            self.present.lock().unwrap().insert(key, 0);
        }
        Ok(())
    }

    async fn lease(&self, channel: &Channel, key: Bytes) -> Result<(), Status> {
        let mut leases = LeaseClient::new(channel.clone());
        let id = leases.lease_grant(pb::LeaseGrantRequest { ttl: 5, id: 0 }).await?.into_inner().id;
        KvClient::new(channel.clone()).put(pb::PutRequest { lease: id, ..put(key.clone(), 8) }).await?;
        leases.lease_revoke(pb::LeaseRevokeRequest { id }).await?;
        self.absent.lock().unwrap().insert(key);
        self.acknowledged.fetch_add(2, Ordering::Relaxed);
        Ok(())
    }

    /// Compares one member's keys with the ledger. No request may be in flight.
    pub(super) async fn check(&self, channel: &Channel) -> Result<(), Status> {
        let all = pb::RangeRequest { key: "k/".into(), range_end: "k0".into(), keys_only: true, ..Default::default() };
        let kvs = KvClient::new(channel.clone()).range(all).await?.into_inner().kvs;
        let actual: BTreeMap<_, _> = kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect();
        for (key, revision) in &*self.present.lock().unwrap() {
            assert!(actual.get(key).is_some_and(|actual| revision <= actual), "lost {key:?} of revision {revision}");
        }
        for key in &*self.absent.lock().unwrap() {
            assert!(!actual.contains_key(key), "{key:?} was deleted or refused, but exists");
        }
        Ok(())
    }
}

/// Compacts at the current revision. Losing the race to another client counts as success.
pub(super) async fn compact(channel: &Channel, physical: bool) -> Result<(), Status> {
    let mut kv = KvClient::new(channel.clone());
    let probe = pb::RangeRequest { key: "probe".into(), ..Default::default() };
    let revision = kv.range(probe).await?.into_inner().header.unwrap().revision;
    match kv.compact(pb::CompactionRequest { revision, physical }).await {
        Err(status) if status.code() != Code::OutOfRange => Err(status),
        _ => Ok(()),
    }
}
