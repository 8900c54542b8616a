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
use super::{NO_ANSWER, PATIENCE};
use crate::lease_writes::LeaseRequest;
use crate::leases::{Did, Look, Saw, now};
use crate::options::{chance, pick};
use crate::record::{Answer, Ask, Outcome};
use crate::timeline::TraceEvent;

/// The ID of the first lease client.
pub const FIRST: u64 = 100;

type Header = Option<pb::ResponseHeader>;

/// How a client treats its lease.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Habit {
    /// Renews the lease every third of its TTL.
    Holds,
    /// Renews the lease just before or just after it expires.
    Edges,
    /// Lets the lease expire.
    Leaves,
    /// Revokes the lease.
    Revokes,
}

/// A client that holds leases.
pub struct Holder {
    id: u64,
    link: Link,
    dice: Entropy,
    keys: Keys,
    values: u64,
    /// The revision of its last put.
    known: i64,
    context: Arc<ClientContext>,
}

impl Holder {
    #[must_use]
    pub fn new(id: u64, context: &Arc<ClientContext>) -> Self {
        Self {
            id,
            link: context.link(),
            dice: Entropy::seeded(context.seed_of(id)),
            keys: Keys::of(&context.options.load),
            values: 0,
            known: 0,
            context: Arc::clone(context),
        }
    }

    /// Holds one lease after another until shutdown.
    pub async fn run(mut self) {
        let mut count = 0;
        while !self.context.finish.is_near() {
            count += 1;
            let id = (self.id * 1_000 + count).cast_signed();
            let id = if chance(&mut self.dice, 200) { -id } else { id };
            self.hold(id).await;
            tokio::time::sleep(Duration::from_millis(self.dice.draw(0, 500))).await;
        }
    }

    async fn hold(&mut self, id: i64) {
        let ttl = pick(&mut self.dice, &[1, 2, 2, 3, 5, 8, 15, 25]);
        let habit = pick(&mut self.dice, &[Habit::Holds, Habit::Edges, Habit::Edges, Habit::Leaves, Habit::Revokes]);
        let granted = self.ask(id, Did::Grant(ttl)).await;
        for _ in 0..self.dice.draw(0, 3) {
            self.ask(id, Did::Attach).await;
        }
        if chance(&mut self.dice, 500) {
            let key = self.key();
            self.put(key, 0).await;
        }
        let millis = ttl.max(2).cast_unsigned() * 1_000;
        if granted == Saw::Done {
            self.treat(id, habit, millis).await;
        }
        // Polls until the lease is gone. It must disappear eventually, and exist until then.
        for _ in 0..200 {
            let pause = self.dice.draw(50, 500);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let did = pick(&mut self.dice, &[Did::Attach, Did::List, Did::Look, Did::Look, Did::Look, Did::Look]);
            let seen = self.ask(id, did).await;
            if seen == Saw::Gone || self.context.finish.is_near() {
                return;
            }
        }
    }

    async fn treat(&mut self, id: i64, habit: Habit, millis: u64) {
        let renewals = self.dice.draw(1, 4);
        match habit {
            Habit::Leaves => {}
            Habit::Revokes => {
                let pause = self.dice.draw(0, millis);
                tokio::time::sleep(Duration::from_millis(pause)).await;
                self.ask(id, Did::Revoke).await;
            }
            Habit::Holds => {
                for _ in 0..renewals {
                    tokio::time::sleep(Duration::from_millis(millis / 3)).await;
                    self.ask(id, Did::Renew).await;
                }
            }
            Habit::Edges => {
                for _ in 0..renewals {
                    let pause = (millis + self.dice.draw(0, 250)).saturating_sub(50);
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                    if self.ask(id, Did::Renew).await == Saw::Gone {
                        return;
                    }
                }
            }
        }
    }

    async fn ask(&mut self, id: i64, did: Did) -> Saw {
        let sent = now();
        let client = self.id;
        self.context.trace.line(|| format!("holder {client} asks: {did:?} {id}"));
        let saw = match did {
            Did::Attach => {
                let key = self.key();
                self.put(key, id).await
            }
            Did::Grant(ttl) => self.write(LeaseRequest::Grant(id), self.grant(id, ttl)).await,
            Did::Revoke => self.write(LeaseRequest::Revoke(id), self.revoke(id)).await,
            did => match tokio::time::timeout(PATIENCE, self.send(id, did)).await {
                Ok(Ok(saw)) => saw,
                Ok(Err(status)) if status.code() == Code::NotFound => Saw::Gone,
                Ok(Err(_)) | Err(_) => Saw::Unknown,
            },
        };
        self.context.trace.line(|| format!("holder {client} got: {did:?} {id} {saw:?}"));
        self.context.leases.end((id, did), sent, (saw, self.link.place()));
        saw
    }

    /// Sends a grant or revoke, and records it in the history.
    async fn write(&self, request: LeaseRequest, call: impl Future<Output = Result<Header, Status>>) -> Saw {
        let invoked = self.context.recorder.begin();
        let result = tokio::time::timeout(PATIENCE, call).await.unwrap_or_else(|_| Err(Status::unknown(NO_ANSWER)));
        let saw = match &result {
            Ok(_) => Saw::Done,
            Err(status) if status.code() == Code::NotFound => Saw::Gone,
            Err(_) => Saw::Unknown,
        };
        let result = result.map(|header| header.map_or(0, |header| header.revision));
        self.context.recorder.end_lease_write(self.id, request, invoked, result);
        saw
    }

    async fn grant(&self, id: i64, ttl: i64) -> Result<Header, Status> {
        let granted = self.link.lease_grant(&pb::LeaseGrantRequest { id, ttl }).await?;
        assert_eq!((granted.id, granted.ttl), (id, ttl.max(2)), "what was granted is what was asked for");
        Ok(granted.header)
    }

    async fn revoke(&self, id: i64) -> Result<Header, Status> {
        Ok(self.link.lease_revoke(&pb::LeaseRevokeRequest { id }).await?.header)
    }

    async fn send(&self, id: i64, did: Did) -> Result<Saw, Status> {
        Ok(match did {
            Did::Renew => {
                let answer = self.link.renew(pb::LeaseKeepAliveRequest { id }).await?;
                let Some(answer) = answer else { return Ok(Saw::Unknown) };
                assert_eq!(answer.id, id, "each renewal has its own answer");
                if answer.ttl == 0 { Saw::Gone } else { Saw::Alive(answer.ttl) }
            }
            Did::Look => {
                let request = pb::LeaseTimeToLiveRequest { id, keys: true };
                let response = self.link.lease_time_to_live(&request).await?;
                if response.ttl < 0 {
                    return Ok(Saw::Gone);
                }
                let revision = response.header.map_or(0, |header| header.revision);
                let keys = response.keys.into_iter().collect();
                self.context.leases.looked(Look {
                    id,
                    granted: response.granted_ttl,
                    keys,
                    revisions: (self.known, revision),
                });
                Saw::Alive(response.ttl)
            }
            Did::List => {
                let response = self.link.lease_leases(&pb::LeaseLeasesRequest {}).await?;
                let mut ids: Vec<i64> = response.leases.iter().map(|lease| lease.id).collect();
                ids.sort_unstable();
                assert!(ids.is_sorted_by(|left, right| left < right), "each lease is listed once");
                // A member lists leases from its local state, which may lag behind other members.
                match ids.binary_search(&id) {
                    _ if self.link.places() > 1 => Saw::Unknown,
                    Ok(_) => Saw::Done,
                    Err(_) => Saw::Gone,
                }
            }
            Did::Attach | Did::Grant(_) | Did::Revoke => unreachable!("writes are recorded in the history"),
        })
    }

    fn key(&mut self) -> Bytes {
        self.keys.draw(&mut self.dice)
    }

    /// Puts a key, and also records the put in the KV history.
    async fn put(&mut self, key: Bytes, lease: i64) -> Saw {
        self.values += 1;
        let value = Bytes::from(format!("{}:{};", self.id, self.values));
        let request = pb::PutRequest { key, value, lease, ..pb::PutRequest::default() };
        let (ask, invoked, client) = (Ask::Put(request.clone()), self.context.recorder.begin(), self.id);
        self.context.trace.show(|| TraceEvent::Asked { client, invoked, text: ask.sketch() });
        let outcome = match tokio::time::timeout(PATIENCE, self.link.put(&request)).await {
            Ok(Ok(response)) => {
                self.known = response.header.as_ref().map_or(0, |header| header.revision);
                Outcome::Answered(Answer::Put(response))
            }
            Ok(Err(status)) => self.context.failed(&status),
            Err(_) => Outcome::Uncertain(NO_ANSWER.to_owned()),
        };
        let saw = match &outcome {
            Outcome::Answered(_) => Saw::Done,
            Outcome::Rejected(Code::NotFound, _) => Saw::Gone,
            _ => Saw::Unknown,
        };
        self.context.trace.show(|| TraceEvent::Answered { invoked, text: outcome.sketch() });
        self.context.recorder.end((client, self.link.place()), ask, invoked, outcome);
        saw
    }
}
