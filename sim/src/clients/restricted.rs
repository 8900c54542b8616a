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
use super::{NO_RESPONSE, REQUEST_TIMEOUT};
use crate::random::{chance, pick};
use crate::record::auth::{AuthObservation, AuthOutcome, AuthView, PERMISSION_DENIED};
use crate::record::leases::now;
use crate::record::needs::{Access, Requirement};
use crate::record::{KvRequest, KvResponse, Outcome};

/// The shared leases: the first ID and the count.
const LEASES: (i64, u64) = (7_000, 6);
/// Maximum duration of a watch, in milliseconds.
const WATCH_MILLIS: u64 = 600;

/// A client that runs as a user with limited permissions.
pub struct RestrictedClient {
    id: u64,
    user: String,
    link: Link,
    rng: Entropy,
    keys: Keys,
    value_count: u64,
    context: Arc<ClientContext>,
}

impl RestrictedClient {
    /// Creates client `id`, which authenticates as `user`.
    #[must_use]
    pub fn new(id: u64, user: String, context: &Arc<ClientContext>) -> Self {
        let rng = Entropy::seeded(context.client_seed(id));
        let keys = Keys::from_load(&context.options.load);
        Self { id, user, link: context.link_for_client(id), rng, keys, value_count: 0, context: Arc::clone(context) }
    }

    /// Runs until shutdown.
    pub async fn run(mut self) {
        while !self.context.shutdown.is_requested() {
            tokio::time::sleep(Duration::from_millis(self.rng.draw(10, 300))).await;
            let lease = LEASES.0 + self.rng.draw(0, LEASES.1 - 1).cast_signed();
            match self.rng.draw(0, 11) {
                0 | 1 => self.grant(lease).await,
                2..=4 => self.attach(lease).await,
                5 | 6 => self.renew(lease).await,
                7 | 8 => self.time_to_live(lease).await,
                9 if chance(&mut self.rng, 500) => self.revoke(lease).await,
                9 => self.list().await,
                _ => self.watch().await,
            }
        }
    }

    async fn grant(&mut self, id: i64) {
        let request = pb::LeaseGrantRequest { id, ttl: pick(&mut self.rng, &[2, 5, 20]) };
        let sent = now();
        let call = self.link.lease_grant(&request);
        let result = with_timeout(call).await;
        self.record_auth_result((vec![Requirement::Authenticated], self.at_last_member()), sent, result.map(drop));
    }

    /// Attaches a key to the lease, and also records the put in the KV history.
    async fn attach(&mut self, lease: i64) {
        self.value_count += 1;
        let value = Bytes::from(format!("{}:{};", self.id, self.value_count));
        let key = self.keys.draw(&mut self.rng);
        let prev_kv = chance(&mut self.rng, 300);
        let request = pb::PutRequest { key, value, lease, prev_kv, ..pb::PutRequest::default() };
        let op = KvRequest::Put(request.clone());
        let invoked = self.context.recorder.begin();
        let sent = now();
        let outcome = match tokio::time::timeout(REQUEST_TIMEOUT, self.link.put(&request)).await {
            Ok(Ok(response)) => Outcome::Success(KvResponse::Put(response)),
            Ok(Err(status)) => self.context.error_outcome(&status),
            Err(_) => Outcome::Uncertain(NO_RESPONSE.to_owned()),
        };
        if let (Outcome::Success(_), Some(token)) = (&outcome, self.link.token_index()) {
            // No requirements: this checks only that the token was still valid.
            self.record_auth_result_with_token(Some(token), (Vec::new(), AuthView::Linearizable), sent, Ok(()));
        }
        self.context
            .trace
            .log_values(&[self.id, invoked, outcome.digest()], || format!("{}: {op:?} {outcome:?}", self.user));
        self.context.recorder.end(self.id, self.link.member(), op, invoked, outcome);
    }

    async fn renew(&self, id: i64) {
        let sent = now();
        let result = with_timeout(self.link.renew(pb::LeaseKeepAliveRequest { id })).await;
        self.record_auth_result(
            (vec![Requirement::LeaseKeys(Access::Write, id)], self.at_last_member()),
            sent,
            result.map(drop),
        );
    }

    async fn revoke(&self, id: i64) {
        let sent = now();
        let result = with_timeout(self.link.lease_revoke(&pb::LeaseRevokeRequest { id })).await;
        self.record_auth_result(
            (vec![Requirement::LeaseKeys(Access::Write, id)], AuthView::Linearizable),
            sent,
            result.map(drop),
        );
    }

    async fn time_to_live(&mut self, id: i64) {
        let sent = now();
        let keys = chance(&mut self.rng, 800);
        let result = with_timeout(self.link.lease_time_to_live(&pb::LeaseTimeToLiveRequest { id, keys })).await;
        let requirement = if keys { Requirement::LeaseKeys(Access::Read, id) } else { Requirement::Authenticated };
        // Every returned key must be readable, including keys attached after the permission check.
        let returned_keys = result.as_ref().map_or_else(|_| Vec::new(), |response| response.keys.clone());
        self.record_auth_result((vec![requirement], self.at_last_member()), sent, result.map(drop));
        for key in returned_keys {
            self.record_auth_result(
                (vec![Requirement::Keys(Access::Read, key, Bytes::new())], self.at_last_member()),
                sent,
                Ok(()),
            );
        }
    }

    async fn list(&self) {
        let sent = now();
        let result = with_timeout(self.link.lease_leases(&pb::LeaseLeasesRequest {})).await;
        let leases = result.as_ref().map_or_else(|_| Vec::new(), |response| response.leases.clone());
        // A denial does not say which lease caused it, so only successes are checked.
        if result.is_ok() {
            for lease in leases {
                self.record_auth_result(
                    (vec![Requirement::LeaseKeys(Access::Read, lease.id)], self.at_last_member()),
                    sent,
                    Ok(()),
                );
            }
        }
    }

    /// Watches briefly. An accepted watcher stays active even if its user loses the permission.
    async fn watch(&mut self) {
        let (key, other) = (self.keys.draw(&mut self.rng), self.keys.draw(&mut self.rng));
        let (key, range_end) = match self.rng.draw(0, 5) {
            0..=2 => (key, Bytes::new()),
            3 => (key, Bytes::from_static(b"\0")),
            4 if key < other => (key, other),
            _ => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
        };
        let requirement = Requirement::Keys(Access::Read, key.clone(), range_end.clone());
        let request = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..pb::WatchCreateRequest::default() };
        let (sender, requests) = mpsc::channel(1);
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request.clone())) };
        sender.try_send(create).expect("the channel has capacity for one request");
        let sent = now();
        let deadline = now() + Duration::from_millis(self.rng.draw(1, WATCH_MILLIS));
        let Ok(Ok(mut stream)) = tokio::time::timeout(REQUEST_TIMEOUT, self.link.watch(requests, 10)).await else {
            return;
        };
        while let Some(remaining) = deadline.checked_sub(now()).filter(|remaining| !remaining.is_zero()) {
            let Ok(Ok(Some(response))) = tokio::time::timeout(remaining, stream.message()).await else { return };
            stream.release_credit();
            if response.created {
                let status = Status::unknown(response.cancel_reason.clone());
                let result = if response.canceled { Err(status) } else { Ok(()) };
                self.record_auth_result((vec![requirement.clone()], self.at_last_member()), sent, result);
            }
            if response.canceled {
                // The member may not know the token. The next request logs in again.
                return;
            }
            for kv in response.events.iter().flat_map(|event| event.kv.iter().chain(&event.prev_kv)) {
                assert!(is_watched(&request, &kv.key), "{:?} received {kv:?}, which it does not watch", self.user);
            }
        }
    }

    /// Checks against the auth state of the member that the last request went to.
    fn at_last_member(&self) -> AuthView {
        AuthView::Local(self.link.member())
    }

    /// Records a result for the permissions oracle, if it says anything about permissions.
    fn record_auth_result(&self, check: (Vec<Requirement>, AuthView), sent: Duration, result: Result<(), Status>) {
        self.record_auth_result_with_token(None, check, sent, result);
    }

    fn record_auth_result_with_token(
        &self,
        token: Option<u64>,
        (needs, view): (Vec<Requirement>, AuthView),
        sent: Duration,
        result: Result<(), Status>,
    ) {
        let verdict = match &result {
            Ok(()) => Some(AuthOutcome::Served(None)),
            Err(status) if status.message().contains(PERMISSION_DENIED) => Some(AuthOutcome::Denied),
            Err(status) => AuthOutcome::from_error(status.message()),
        };
        let facts = [self.id, verdict.map_or(0, |verdict| 1 + u64::from(verdict == AuthOutcome::Served(None)))];
        self.context.trace.log_values(&facts, || format!("{} needs {needs:?}: {result:?}", self.user));
        if let Some(verdict) = verdict {
            let user = self.user.clone();
            let time = (sent, now());
            self.context.recorder.claim(AuthObservation { user, needs, view, time, outcome: verdict, token });
        }
    }
}

/// Awaits a call, and returns `DeadlineExceeded` if it times out.
async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(REQUEST_TIMEOUT, call).await.unwrap_or_else(|_| Err(Status::deadline_exceeded(NO_RESPONSE)))
}

fn is_watched(request: &pb::WatchCreateRequest, key: &Bytes) -> bool {
    match &request.range_end[..] {
        [] => *key == request.key,
        [0] => request.key <= *key,
        end => request.key <= *key && **key < *end,
    }
}
