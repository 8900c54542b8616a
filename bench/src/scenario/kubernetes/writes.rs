//! Writes the objects of one resource: batched preloads, and transactions guarded by mod revision.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use detcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use detcd_proto::etcdserverpb::request_op::Request;
use detcd_proto::etcdserverpb::response_op::Response;
use detcd_proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse};

use super::api::{APISERVERS, Client, revision_of};
use super::arrivals::{IN_FLIGHT_MAX, closed_loop};
use super::objects::{Objects, Resource};
use crate::cluster::Cluster;
use crate::load::LoadError;
use crate::load::background_load::TXN;
use crate::load::timestamp::{self, TIMESTAMP_BYTES};

/// The default of kube-apiserver's lease manager.
pub(super) const OBJECTS_PER_LEASE: u64 = 1000;
/// The default of `--max-txn-ops`.
const BATCH_OBJECTS_MAX: u64 = 128;
/// A batch ends with the object that exceeds this size.
const BATCH_BYTES: usize = 256 << 10;
const PRELOAD_CLIENTS: usize = 16;
/// A prime above any object count, so that updates visit every object once before any repeats.
const STRIDE: u64 = 2_654_435_761;

#[derive(Clone)]
pub(super) struct Writer {
    pub(super) resource: Resource,
    /// One connection per apiserver.
    pub(super) clients: Vec<Client>,
    objects: Arc<Objects>,
    /// The last known mod revision of each preloaded object.
    revisions: Arc<[AtomicI64]>,
    leases: Vec<i64>,
}

impl Writer {
    /// `count` objects are to be preloaded. With none, every write creates an object. Objects are attached to `leases`
    /// in order, [`OBJECTS_PER_LEASE`] to each.
    pub(super) async fn connect(
        cluster: &Cluster,
        objects: &Arc<Objects>,
        resource: Resource,
        count: u64,
        leases: Vec<i64>,
    ) -> Result<Arc<Self>, LoadError> {
        let revisions = (0..count).map(|_| AtomicI64::new(0)).collect();
        Self { resource, clients: Vec::new(), objects: Arc::clone(objects), revisions, leases }.reconnect(cluster).await
    }

    pub(super) async fn reconnect(&self, cluster: &Cluster) -> Result<Arc<Self>, LoadError> {
        let mut clients = Vec::new();
        for apiserver in 0..APISERVERS {
            clients.push(Client::connect(cluster, apiserver).await?);
        }
        Ok(Arc::new(Self { clients, ..self.clone() }))
    }

    /// Creates the objects, and returns the total size of their values.
    pub(super) async fn preload(self: &Arc<Self>) -> Result<u64, LoadError> {
        let groups = (self.revisions.len() as u64).div_ceil(BATCH_OBJECTS_MAX);
        Ok(closed_loop(0..groups, PRELOAD_CLIENTS, |group| Arc::clone(self).preload_group(group)).await?.iter().sum())
    }

    async fn preload_group(self: Arc<Self>, group: u64) -> Result<u64, LoadError> {
        let mut next = group * BATCH_OBJECTS_MAX;
        let mut total_bytes = 0;
        let end = (next + BATCH_OBJECTS_MAX).min(self.revisions.len() as u64);
        while next < end {
            let first = next;
            let mut bytes = 0;
            let mut txn = TxnRequest::default();
            while next < end && bytes < BATCH_BYTES {
                let value = self.objects.value(self.resource, next, 0);
                bytes += value.len();
                txn.success.push(self.put(next, self.objects.key(self.resource, next), value));
                next += 1;
            }
            let response: TxnResponse = self.clients[group as usize % APISERVERS].call(TXN, &txn).await?;
            let revision = revision_of(response.header.as_ref())?;
            for known in &self.revisions[first as usize..next as usize] {
                known.store(revision, Ordering::Relaxed);
            }
            total_bytes += bytes as u64;
        }
        Ok(total_bytes)
    }

    /// Makes write number `number`, and returns its revision. After a conflict it retries with the mod revision that
    /// the transaction read, as an apiserver does.
    pub(super) async fn write(self: Arc<Self>, number: u64) -> Result<i64, LoadError> {
        let count = self.revisions.len() as u64;
        let object = number.checked_rem(count).map_or(number, |index| index * STRIDE % count);
        let known = self.revisions.get(object as usize);
        let mut guard = known.map_or(0, |known| known.load(Ordering::Relaxed));
        for _ in 0..=IN_FLIGHT_MAX {
            let txn = self.guarded_put(object, guard);
            let response: TxnResponse = self.clients[number as usize % APISERVERS].call(TXN, &txn).await?;
            if response.succeeded {
                let revision = revision_of(response.header.as_ref())?;
                if let Some(known) = known {
                    known.fetch_max(revision, Ordering::Relaxed);
                }
                return Ok(revision);
            }
            match current_mod_revision(&response) {
                Some(current) if guard < current => guard = current,
                _ => break,
            }
        }
        Err(LoadError::Aborted(format!("failed to update {:?} object {object} at mod revision {guard}", self.resource)))
    }

    fn guarded_put(&self, object: u64, guard: i64) -> TxnRequest {
        let key = self.objects.key(self.resource, object);
        let mut value = self.objects.value(self.resource, object, guard as u64);
        *value.last_chunk_mut::<TIMESTAMP_BYTES>().expect("the envelope reserves these bytes") = timestamp::now();
        let compare = Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(guard)),
            key: key.clone(),
            ..Compare::default()
        };
        let read = Request::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() });
        TxnRequest {
            compare: vec![compare],
            success: vec![self.put(object, key, value)],
            failure: vec![RequestOp { request: Some(read) }],
        }
    }

    fn put(&self, object: u64, key: Bytes, value: Vec<u8>) -> RequestOp {
        let lease = self.leases.get((object / OBJECTS_PER_LEASE) as usize).copied().unwrap_or(0);
        let put = PutRequest { key, value: value.into(), lease, ..PutRequest::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    }
}

fn current_mod_revision(response: &TxnResponse) -> Option<i64> {
    let Response::ResponseRange(range) = response.responses.first()?.response.as_ref()? else { return None };
    Some(range.kvs.first()?.mod_revision)
}

/// Grants enough shared leases for `objects` objects.
pub(super) async fn grant_leases(client: &Client, objects: u64, ttl: Duration) -> Result<Vec<i64>, LoadError> {
    let grant = |_| {
        let client = client.clone();
        async move { client.grant(ttl).await }
    };
    closed_loop(0..objects.div_ceil(OBJECTS_PER_LEASE), PRELOAD_CLIENTS, grant).await
}
