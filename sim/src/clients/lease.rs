//! Clients that hold one lease at a time and renew it early, right at expiry, or never. They attach keys that other
//! clients also write.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use tonic::{Code, Status};

use super::context::ClientContext;
use super::keys::Keys;
use super::link::Link;
use super::{NO_RESPONSE, REQUEST_TIMEOUT};
use crate::random::{chance, pick};
use crate::record::lease_writes::LeaseRequest;
use crate::record::leases::{LeaseAction, LeaseDetails, LeaseOutcome, now};
use crate::record::timeline::TraceEvent;
use crate::record::{KvRequest, KvResponse, Outcome};

/// A member lists its local leases only after it has tried a read barrier for an election timeout. A faster response
/// must be linearizable.
const LIST_CURRENT_WITHIN: Duration = Duration::from_millis(500);

type Header = Option<pb::ResponseHeader>;

/// How a client treats its lease.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Strategy {
    /// Renews the lease every third of its TTL.
    RenewEarly,
    /// Renews the lease just before or just after it expires.
    RenewAtExpiry,
    /// Lets the lease expire.
    LetExpire,
    /// Revokes the lease.
    Revoke,
}

/// A client that holds leases.
pub struct LeaseHolder {
    id: u64,
    link: Link,
    rng: Entropy,
    keys: Keys,
    value_count: u64,
    /// The revision of its last put.
    last_put_revision: i64,
    context: Arc<ClientContext>,
}

impl LeaseHolder {
    #[must_use]
    pub fn new(id: u64, context: &Arc<ClientContext>) -> Self {
        Self {
            id,
            link: context.link(),
            rng: Entropy::seeded(context.client_seed(id)),
            keys: Keys::from_load(&context.options.load),
            value_count: 0,
            last_put_revision: 0,
            context: Arc::clone(context),
        }
    }

    /// Holds one lease after another until shutdown.
    pub async fn run(mut self) {
        let mut count = 0;
        while !self.context.shutdown.is_requested() {
            count += 1;
            let id = (self.id * 1_000 + count).cast_signed();
            let id = if chance(&mut self.rng, 200) { -id } else { id };
            self.hold(id).await;
            tokio::time::sleep(Duration::from_millis(self.rng.draw(0, 500))).await;
        }
    }

    async fn hold(&mut self, id: i64) {
        let ttl = pick(&mut self.rng, &[1, 2, 2, 3, 5, 8, 15, 25]);
        let strategy = pick(
            &mut self.rng,
            &[
                Strategy::RenewEarly,
                Strategy::RenewAtExpiry,
                Strategy::RenewAtExpiry,
                Strategy::LetExpire,
                Strategy::Revoke,
            ],
        );
        let grant_result = self.execute(id, LeaseAction::Grant(ttl)).await;
        for _ in 0..self.rng.draw(0, 3) {
            self.execute(id, LeaseAction::Attach).await;
        }
        if chance(&mut self.rng, 500) {
            let key = self.random_key();
            self.put(key, 0).await;
        }
        let ttl_millis = ttl.max(2).cast_unsigned() * 1_000;
        if grant_result == LeaseOutcome::Done {
            self.follow_strategy(id, strategy, ttl_millis).await;
        }
        // Polls until the lease is gone. It must disappear eventually, and exist until then.
        for _ in 0..200 {
            let pause = self.rng.draw(50, 500);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let op = pick(
                &mut self.rng,
                &[
                    LeaseAction::Attach,
                    LeaseAction::List,
                    LeaseAction::TimeToLive,
                    LeaseAction::TimeToLive,
                    LeaseAction::TimeToLive,
                    LeaseAction::TimeToLive,
                ],
            );
            let observation = self.execute(id, op).await;
            if observation == LeaseOutcome::NotFound || self.context.shutdown.is_requested() {
                return;
            }
        }
    }

    async fn follow_strategy(&mut self, id: i64, strategy: Strategy, ttl_millis: u64) {
        let renewals = self.rng.draw(1, 4);
        match strategy {
            Strategy::LetExpire => {}
            Strategy::Revoke => {
                let pause = self.rng.draw(0, ttl_millis);
                tokio::time::sleep(Duration::from_millis(pause)).await;
                self.execute(id, LeaseAction::Revoke).await;
            }
            Strategy::RenewEarly => {
                for _ in 0..renewals {
                    tokio::time::sleep(Duration::from_millis(ttl_millis / 3)).await;
                    self.execute(id, LeaseAction::Renew).await;
                }
            }
            Strategy::RenewAtExpiry => {
                for _ in 0..renewals {
                    let pause = (ttl_millis + self.rng.draw(0, 250)).saturating_sub(50);
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                    if self.execute(id, LeaseAction::Renew).await == LeaseOutcome::NotFound {
                        return;
                    }
                }
            }
        }
    }

    async fn execute(&mut self, id: i64, op: LeaseAction) -> LeaseOutcome {
        let sent = now();
        let client = self.id;
        self.context.trace.log(|| format!("holder {client} asks: {op:?} {id}"));
        let observation = match op {
            LeaseAction::Attach => {
                let key = self.random_key();
                self.put(key, id).await
            }
            LeaseAction::Grant(ttl) => self.write(LeaseRequest::Grant(id), self.grant(id, ttl)).await,
            LeaseAction::Revoke => self.write(LeaseRequest::Revoke(id), self.revoke(id)).await,
            op => match tokio::time::timeout(REQUEST_TIMEOUT, self.send(id, op)).await {
                Ok(Ok(observation)) => observation,
                Ok(Err(status)) if status.code() == Code::NotFound => LeaseOutcome::NotFound,
                Ok(Err(_)) | Err(_) => LeaseOutcome::Unknown,
            },
        };
        self.context.trace.log(|| format!("holder {client} got: {op:?} {id} {observation:?}"));
        self.context.leases.record_operation(id, op, sent, observation, self.link.member());
        observation
    }

    /// Sends a grant or revoke, and records it in the history.
    async fn write(&self, request: LeaseRequest, call: impl Future<Output = Result<Header, Status>>) -> LeaseOutcome {
        let invoked = self.context.recorder.begin();
        let result =
            tokio::time::timeout(REQUEST_TIMEOUT, call).await.unwrap_or_else(|_| Err(Status::unknown(NO_RESPONSE)));
        let observation = match &result {
            Ok(_) => LeaseOutcome::Done,
            Err(status) if status.code() == Code::NotFound => LeaseOutcome::NotFound,
            Err(_) => LeaseOutcome::Unknown,
        };
        let result = result.map(|header| header.map_or(0, |header| header.revision));
        self.context.recorder.end_lease_write(self.id, request, invoked, result);
        observation
    }

    async fn grant(&self, id: i64, ttl: i64) -> Result<Header, Status> {
        let response = self.link.lease_grant(&pb::LeaseGrantRequest { id, ttl }).await?;
        assert_eq!((response.id, response.ttl), (id, ttl.max(2)), "the granted lease must match the request");
        Ok(response.header)
    }

    async fn revoke(&self, id: i64) -> Result<Header, Status> {
        Ok(self.link.lease_revoke(&pb::LeaseRevokeRequest { id }).await?.header)
    }

    async fn send(&self, id: i64, op: LeaseAction) -> Result<LeaseOutcome, Status> {
        Ok(match op {
            LeaseAction::Renew => {
                let response = self.link.renew(pb::LeaseKeepAliveRequest { id }).await?;
                let Some(response) = response else { return Ok(LeaseOutcome::Unknown) };
                assert_eq!(response.id, id, "a keep-alive response must be for the requested lease");
                if response.ttl == 0 { LeaseOutcome::NotFound } else { LeaseOutcome::Alive(response.ttl) }
            }
            LeaseAction::TimeToLive => {
                let request = pb::LeaseTimeToLiveRequest { id, keys: true };
                let response = self.link.lease_time_to_live(&request).await?;
                if response.ttl < 0 {
                    return Ok(LeaseOutcome::NotFound);
                }
                let revision = response.header.map_or(0, |header| header.revision);
                let keys = response.keys.into_iter().collect();
                self.context.leases.record_details(LeaseDetails {
                    id,
                    granted_ttl: response.granted_ttl,
                    keys,
                    revisions: (self.last_put_revision, revision),
                });
                LeaseOutcome::Alive(response.ttl)
            }
            LeaseAction::List => {
                let sent = now();
                let response = self.link.lease_leases(&pb::LeaseLeasesRequest {}).await?;
                let mut ids: Vec<i64> = response.leases.iter().map(|lease| lease.id).collect();
                ids.sort_unstable();
                assert!(ids.is_sorted_by(|left, right| left < right), "each lease is listed once");
                let may_be_stale = self.link.member_count() > 1 && LIST_CURRENT_WITHIN < now() - sent;
                match ids.binary_search(&id) {
                    _ if may_be_stale => LeaseOutcome::Unknown,
                    Ok(_) => LeaseOutcome::Done,
                    Err(_) => LeaseOutcome::NotFound,
                }
            }
            LeaseAction::Attach | LeaseAction::Grant(_) | LeaseAction::Revoke => {
                unreachable!("writes are recorded in the history")
            }
        })
    }

    fn random_key(&mut self) -> Bytes {
        self.keys.draw(&mut self.rng)
    }

    /// Puts a key, and also records the put in the KV history.
    async fn put(&mut self, key: Bytes, lease: i64) -> LeaseOutcome {
        self.value_count += 1;
        let value = Bytes::from(format!("{}:{};", self.id, self.value_count));
        let request = pb::PutRequest { key, value, lease, ..pb::PutRequest::default() };
        let op = KvRequest::Put(request.clone());
        let invoked = self.context.recorder.begin();
        let client = self.id;
        self.context.trace.record_event(|| TraceEvent::Invoked { client, invoked, text: op.summary() });
        let outcome = match tokio::time::timeout(REQUEST_TIMEOUT, self.link.put(&request)).await {
            Ok(Ok(response)) => {
                self.last_put_revision = response.header.as_ref().map_or(0, |header| header.revision);
                Outcome::Success(KvResponse::Put(response))
            }
            Ok(Err(status)) => self.context.error_outcome(&status),
            Err(_) => Outcome::Uncertain(NO_RESPONSE.to_owned()),
        };
        let observation = match &outcome {
            Outcome::Success(_) => LeaseOutcome::Done,
            Outcome::Rejected(Code::NotFound, _) => LeaseOutcome::NotFound,
            _ => LeaseOutcome::Unknown,
        };
        self.context.trace.record_event(|| TraceEvent::Completed { invoked, text: outcome.summary() });
        self.context.recorder.end(client, self.link.member(), op, invoked, outcome);
        observation
    }
}
