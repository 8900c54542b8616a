//! A client with limited permissions that issues random lease and watch requests, some of which must be denied.
//!
//! All such clients share a few leases, so one lease holds keys of several users. Each response goes to the permissions
//! oracle. Puts are also recorded in the KV history.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tonic::Status;

use super::context::ClientContext;
use super::keys::Keys;
use super::link::Link;
use super::{NO_ANSWER, PATIENCE};
use crate::check::rights::needs::{Access, Need};
use crate::check::rights::{Claim, DENIED, Judged, Told};
use crate::leases::now;
use crate::options::{chance, pick};
use crate::record::{Answer, Ask, Outcome};

/// The ID of the first restricted client.
pub const FIRST: u64 = 400;
/// The shared leases: the first ID and the count.
const LEASES: (i64, u64) = (7_000, 6);
/// Maximum duration of a watch, in milliseconds.
const WATCH_MILLIS: u64 = 600;

/// A client that runs as a user with limited permissions.
pub struct RestrictedClient {
    id: u64,
    user: String,
    link: Link,
    dice: Entropy,
    keys: Keys,
    values: u64,
    context: Arc<ClientContext>,
}

impl RestrictedClient {
    /// Creates client `id`, which authenticates as `user`.
    #[must_use]
    pub fn new(id: u64, user: String, context: &Arc<ClientContext>) -> Self {
        let (dice, keys) = (Entropy::seeded(context.seed_of(id)), Keys::of(&context.options.load));
        Self { id, user, link: context.link_of(id), dice, keys, values: 0, context: Arc::clone(context) }
    }

    /// Runs until shutdown.
    pub async fn run(mut self) {
        while !self.context.finish.is_near() {
            tokio::time::sleep(Duration::from_millis(self.dice.draw(10, 300))).await;
            let lease = LEASES.0 + self.dice.draw(0, LEASES.1 - 1).cast_signed();
            match self.dice.draw(0, 11) {
                0 | 1 => self.grant(lease).await,
                2..=4 => self.attach(lease).await,
                5 | 6 => self.renew(lease).await,
                7 | 8 => self.look(lease).await,
                9 if chance(&mut self.dice, 500) => self.revoke(lease).await,
                9 => self.list().await,
                _ => self.watch().await,
            }
        }
    }

    async fn grant(&mut self, id: i64) {
        let request = pb::LeaseGrantRequest { id, ttl: pick(&mut self.dice, &[2, 5, 20]) };
        let (sent, granting) = (now(), self.link.lease_grant(&request));
        let granted = within(granting).await;
        self.claim((vec![Need::Name], self.here()), sent, granted.map(drop));
    }

    /// Attaches a key to the lease, and also records the put in the KV history.
    async fn attach(&mut self, lease: i64) {
        self.values += 1;
        let value = Bytes::from(format!("{}:{};", self.id, self.values));
        let (key, prev_kv) = (self.keys.draw(&mut self.dice), chance(&mut self.dice, 300));
        let request = pb::PutRequest { key, value, lease, prev_kv, ..pb::PutRequest::default() };
        let (ask, invoked, sent) = (Ask::Put(request.clone()), self.context.recorder.begin(), now());
        let outcome = match tokio::time::timeout(PATIENCE, self.link.put(&request)).await {
            Ok(Ok(response)) => Outcome::Answered(Answer::Put(response)),
            Ok(Err(status)) => self.context.failed(&status),
            Err(_) => Outcome::Uncertain(NO_ANSWER.to_owned()),
        };
        if let (Outcome::Answered(_), Some(token)) = (&outcome, self.link.token()) {
            // No requirements: this checks only that the token was still valid.
            self.claim_with(Some(token), (Vec::new(), Judged::Now), sent, Ok(()));
        }
        self.context
            .trace
            .note(&[self.id, invoked, outcome.digest()], || format!("{}: {ask:?} {outcome:?}", self.user));
        self.context.recorder.end((self.id, self.link.place()), ask, invoked, outcome);
    }

    async fn renew(&self, id: i64) {
        let sent = now();
        let renewed = within(self.link.renew(pb::LeaseKeepAliveRequest { id })).await;
        self.claim((vec![Need::KeysOf(Access::Write, id)], self.here()), sent, renewed.map(drop));
    }

    async fn revoke(&self, id: i64) {
        let sent = now();
        let revoked = within(self.link.lease_revoke(&pb::LeaseRevokeRequest { id })).await;
        self.claim((vec![Need::KeysOf(Access::Write, id)], Judged::Now), sent, revoked.map(drop));
    }

    async fn look(&mut self, id: i64) {
        let (sent, keys) = (now(), chance(&mut self.dice, 800));
        let seen = within(self.link.lease_time_to_live(&pb::LeaseTimeToLiveRequest { id, keys })).await;
        let need = if keys { Need::KeysOf(Access::Read, id) } else { Need::Name };
        // Every returned key must be readable, including keys attached after the permission check.
        let told = seen.as_ref().map_or_else(|_| Vec::new(), |response| response.keys.clone());
        self.claim((vec![need], self.here()), sent, seen.map(drop));
        for key in told {
            self.claim((vec![Need::Keys(Access::Read, key, Bytes::new())], self.here()), sent, Ok(()));
        }
    }

    async fn list(&self) {
        let sent = now();
        let listed = within(self.link.lease_leases(&pb::LeaseLeasesRequest {})).await;
        let leases = listed.as_ref().map_or_else(|_| Vec::new(), |response| response.leases.clone());
        // A denial does not say which lease caused it, so only successes are checked.
        if listed.is_ok() {
            for lease in leases {
                self.claim((vec![Need::KeysOf(Access::Read, lease.id)], self.here()), sent, Ok(()));
            }
        }
    }

    /// Watches briefly. An accepted watcher stays active even if its user loses the permission.
    async fn watch(&mut self) {
        let (key, other) = (self.keys.draw(&mut self.dice), self.keys.draw(&mut self.dice));
        let (key, range_end) = match self.dice.draw(0, 5) {
            0..=2 => (key, Bytes::new()),
            3 => (key, Bytes::from_static(b"\0")),
            4 if key < other => (key, other),
            _ => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
        };
        let need = Need::Keys(Access::Read, key.clone(), range_end.clone());
        let request = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..pb::WatchCreateRequest::default() };
        let (asks, requests) = mpsc::channel(1);
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request.clone())) };
        asks.try_send(create).expect("there is room for one");
        let (sent, until) = (now(), now() + Duration::from_millis(self.dice.draw(1, WATCH_MILLIS)));
        let Ok(Ok(mut stream)) = tokio::time::timeout(PATIENCE, self.link.watch(requests, 10)).await else { return };
        while let Some(left) = until.checked_sub(now()).filter(|left| !left.is_zero()) {
            let Ok(Ok(Some(response))) = tokio::time::timeout(left, stream.message()).await else { return };
            stream.done();
            if response.created {
                let refused = Status::unknown(response.cancel_reason.clone());
                let created = if response.canceled { Err(refused) } else { Ok(()) };
                self.claim((vec![need.clone()], self.here()), sent, created);
            }
            if response.canceled {
                // The member may not know the token. The next request logs in again.
                return;
            }
            for kv in response.events.iter().flat_map(|event| event.kv.iter().chain(&event.prev_kv)) {
                assert!(is_watched(&request, &kv.key), "{:?} was told of {kv:?}", self.user);
            }
        }
    }

    /// Checks against the auth state of the member that the last request went to.
    fn here(&self) -> Judged {
        Judged::At(self.link.place())
    }

    /// Records a result for the permissions oracle, if it says anything about permissions.
    fn claim(&self, claimed: (Vec<Need>, Judged), sent: Duration, answered: Result<(), Status>) {
        self.claim_with(None, claimed, sent, answered);
    }

    fn claim_with(
        &self,
        token: Option<u64>,
        (needs, judged): (Vec<Need>, Judged),
        sent: Duration,
        answered: Result<(), Status>,
    ) {
        let told = match &answered {
            Ok(()) => Some(Told::Served(None)),
            Err(status) if status.message().contains(DENIED) => Some(Told::Denied),
            Err(status) => Told::of(status.message()),
        };
        let facts = [self.id, told.map_or(0, |told| 1 + u64::from(told == Told::Served(None)))];
        self.context.trace.note(&facts, || format!("{} needs {needs:?}: {answered:?}", self.user));
        if let Some(told) = told {
            let (user, time) = (self.user.clone(), (sent, now()));
            self.context.recorder.claim(Claim { user, needs, judged, time, told, token });
        }
    }
}

/// Awaits a call, and returns `DeadlineExceeded` if it times out.
async fn within<T>(asking: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(PATIENCE, asking).await.unwrap_or_else(|_| Err(Status::deadline_exceeded(NO_ANSWER)))
}

fn is_watched(request: &pb::WatchCreateRequest, key: &Bytes) -> bool {
    match &request.range_end[..] {
        [] => *key == request.key,
        [0] => request.key <= *key,
        end => request.key <= *key && **key < *end,
    }
}
