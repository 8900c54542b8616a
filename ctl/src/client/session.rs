//! Sessions for locks and elections: a lease that is kept alive, and a queue key attached to it.
//!
//! The key layout is that of etcd's clients and the Lock service, so all of them exclude each other. The client does
//! the waiting itself, because a member removes the queue key of a call whose connection breaks.

use std::time::Duration;

use bytes::Bytes;
use detcd_core::reply::Rejected;
use detcd_proto::etcdserverpb as pb;
use pb::compare::{CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Client;
use super::keys::{prefix_range, revision};
use super::watcher::Watcher;
use crate::failure::{Exit, Outcome};

/// Renews a lease and passes each response to `on_renewed`. Returns once the lease is gone or may have expired.
pub(crate) async fn keep_alive(
    client: &Client,
    id: i64,
    mut ttl: Duration,
    mut on_renewed: impl FnMut(&pb::LeaseKeepAliveResponse) -> Outcome,
) -> Outcome {
    let mut expiry = Instant::now() + ttl;
    loop {
        // The member restarts the TTL after this instant, so the local expiry estimate is conservative.
        let sent_at = Instant::now();
        let Ok(response) = timeout_at(expiry, renew(client, id, ttl / 3)).await else { return Ok(()) };
        let Some(response) = response? else { continue };
        if response.ttl <= 0 {
            return Ok(());
        }
        on_renewed(&response)?;
        ttl = Duration::from_secs(response.ttl.unsigned_abs());
        expiry = sent_at + ttl;
        sleep(ttl / 3).await;
    }
}

/// Returns `None` if the caller should retry on another member.
async fn renew(client: &Client, id: i64, request_timeout: Duration) -> Outcome<Option<pb::LeaseKeepAliveResponse>> {
    match timeout(request_timeout, client.call_untimed(pb::LeaseKeepAliveRequest { id })).await {
        Ok(Ok(response)) => return Ok(Some(response)),
        Ok(Err(error)) if !error.is_transient() => return Err(error.into()),
        Ok(Err(_)) | Err(_) => client.fail_over().await,
    }
    Ok(None)
}

pub(crate) struct Session<'a> {
    client: &'a Client,
    lease: i64,
    ttl: Duration,
}

impl<'a> Session<'a> {
    pub(crate) async fn new(client: &'a Client, ttl: i64) -> Outcome<Self> {
        let response = client.call_no_default_timeout(pb::LeaseGrantRequest { ttl, id: 0 }).await?;
        Ok(Self { client, lease: response.id, ttl: Duration::from_secs(response.ttl.unsigned_abs()) })
    }

    /// Keeps the session alive while the future is polled. Returns when the session is lost.
    pub(crate) async fn keep_alive(&self) -> Outcome {
        keep_alive(self.client, self.lease, self.ttl, |_| Ok(())).await
    }

    /// Waits until this session is first in the queue for `name`. Returns its key as read at that point.
    pub(crate) async fn acquire(&self, name: &[u8], value: Bytes) -> Outcome<pb::RangeResponse> {
        let prefix = [name, b"/"].concat();
        let key = Bytes::from([&prefix, format!("{:x}", self.lease).as_bytes()].concat());
        let is_absent = pb::Compare {
            key: key.clone(),
            target: CompareTarget::Create.into(),
            target_union: Some(TargetUnion::CreateRevision(0)),
            ..Default::default()
        };
        let put =
            Request::RequestPut(pb::PutRequest { key: key.clone(), value, lease: self.lease, ..Default::default() });
        let success = vec![pb::RequestOp { request: Some(put) }];
        self.client.call_idempotent(pb::TxnRequest { compare: vec![is_absent], success, failure: Vec::new() }).await?;
        let create_revision = self.own_key(&key).await?.kvs[0].create_revision;
        self.wait_for_predecessors(&prefix, create_revision).await?;
        self.own_key(&key).await
    }

    async fn own_key(&self, key: &Bytes) -> Outcome<pb::RangeResponse> {
        let response = self.client.call_untimed(pb::RangeRequest { key: key.clone(), ..Default::default() }).await?;
        if response.kvs.is_empty() { Err(Exit::ERROR.with_message("mutex: session is expired")) } else { Ok(response) }
    }

    async fn wait_for_predecessors(&self, prefix: &[u8], create_revision: i64) -> Outcome {
        let (key, range_end) = prefix_range(prefix);
        let predecessor_request = pb::RangeRequest {
            key,
            range_end,
            max_create_revision: create_revision - 1,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Descend.into(),
            limit: 1,
            ..Default::default()
        };
        loop {
            let mut response = self.client.call_untimed(predecessor_request.clone()).await?;
            let Some(predecessor) = response.kvs.pop() else { return Ok(()) };
            let watch_request = pb::WatchCreateRequest {
                key: predecessor.key,
                start_revision: revision(response.header) + 1,
                ..Default::default()
            };
            match Watcher::new(self.client, watch_request).events().await {
                Err(error) if !error.is(Rejected::Compacted) => return Err(error.into()),
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Revokes the lease, which also deletes the queue key.
    pub(crate) async fn close(self) -> Outcome {
        match self.client.call(pb::LeaseRevokeRequest { id: self.lease }).await {
            Err(error) if !error.is(Rejected::LeaseNotFound) => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
