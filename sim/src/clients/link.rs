//! Connects a client to the members: over madsim-tonic in full-server runs, and through the [`LocalClient`] in engine
//! runs.
//!
//! madsim passes Rust values, not bytes, so every message on the simulated network is encoded and decoded here, in both
//! directions. In-process calls skip that step.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use detcd_proto::etcdserverpb as pb;
use detcd_proto::v3lockpb::lock_client::LockClient;
use detcd_proto::v3lockpb::lock_server::Lock as _;
use detcd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use pb::auth_client::AuthClient;
use pb::auth_server::Auth as _;
use pb::cluster_client::ClusterClient;
use pb::cluster_server::Cluster as _;
use pb::kv_client::KvClient;
use pb::kv_server::Kv as _;
use pb::lease_client::LeaseClient;
use pb::lease_server::Lease as _;
use pb::maintenance_client::MaintenanceClient;
use pb::maintenance_server::Maintenance as _;
use pb::watch_client::WatchClient;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status, Streaming};

use super::identity::{AGAIN, Identity, Login, Remedy};
use crate::check::rights::NOT_LET_IN;
use crate::local_client::{Fetched, LocalClient};
use crate::options::Kind;
use crate::read_gate::{GATE, ReadGates};
use crate::users::Users;
use crate::world::address;

/// The endpoints of all members of a run. Clones share state.
#[derive(Clone, Default)]
pub struct Endpoints {
    /// In-process client of the first member.
    pub door: LocalClient,
    /// In-process clients of the other members of a cluster.
    others: Vec<LocalClient>,
    /// Flow control that slows down simulated watch streams.
    pub gates: ReadGates,
    /// The number of links created so far.
    links: Arc<AtomicUsize>,
    /// The run's users, if it uses authentication.
    pub users: Option<Users>,
}

impl Endpoints {
    /// Endpoints for all members of a cluster. `doors` must not be empty.
    #[must_use]
    pub fn to_all(mut doors: Vec<LocalClient>, gates: ReadGates) -> Self {
        let door = doors.remove(0);
        Self { door, others: doors, gates, ..Self::default() }
    }

    /// A link for a workload client, which may be a user with limited permissions.
    #[must_use]
    pub fn link_of(&self, client: u64, kind: Kind) -> Link {
        let identity = self.users.as_ref().map_or(Identity::Nobody, |users| users.identity_of(client));
        self.link(kind).known_as(identity)
    }

    /// A link with unrestricted permissions, for a run of this kind.
    #[must_use]
    pub fn link(&self, kind: Kind) -> Link {
        let identity = if self.users.is_some() { Identity::root() } else { Identity::Nobody };
        self.any_link(kind).known_as(identity)
    }

    fn any_link(&self, kind: Kind) -> Link {
        let first = self.links.fetch_add(1, Ordering::Relaxed);
        if kind.has_network() {
            let url = |place| format!("http://{}", address(place));
            let channel = |place| Endpoint::from_shared(url(place)).expect("an address").connect_lazy();
            let channels = (0..=self.others.len()).map(channel).collect();
            return Link::Network(Round::new(channels, first), self.gates.clone());
        }
        Link::Doors(Round::new([&self.door].into_iter().chain(&self.others).cloned().collect(), first))
    }
}

/// One client's connection to the members.
#[derive(Clone)]
pub enum Link {
    /// Generated gRPC clients over the simulated network.
    Network(Round<Channel>, ReadGates),
    /// Direct calls to the services.
    Doors(Round<LocalClient>),
}

/// The endpoints of all members, and the one that the client currently uses. After an error or a timeout the client
/// fails over to the next member. Clones rotate independently.
pub struct Round<W> {
    ways: Vec<W>,
    at: AtomicUsize,
    /// Index of the member that the last request went to.
    visited: AtomicUsize,
    identity: Identity,
}

/// A request in flight. Dropping it advances to the next member, unless the request succeeded.
struct Visit<'a, W> {
    round: &'a Round<W>,
    was_good: bool,
}

impl<W> Round<W> {
    const fn new(ways: Vec<W>, first: usize) -> Self {
        Self { ways, at: AtomicUsize::new(first), visited: AtomicUsize::new(0), identity: Identity::Nobody }
    }

    fn way(&self) -> &W {
        &self.ways[self.at.load(Ordering::Relaxed) % self.ways.len()]
    }

    fn move_on(&self) {
        self.at.fetch_add(1, Ordering::Relaxed);
    }

    async fn visit<T>(&self, visiting: impl AsyncFnOnce(&W) -> Result<T, Status>) -> Result<T, Status> {
        self.visited.store(self.at.load(Ordering::Relaxed) % self.ways.len(), Ordering::Relaxed);
        let mut visit = Visit { round: self, was_good: false };
        let answered = visiting(self.way()).await;
        visit.was_good = answered.is_ok();
        answered
    }
}

impl<W: Clone> Clone for Round<W> {
    fn clone(&self) -> Self {
        Self { identity: self.identity.clone(), ..Self::new(self.ways.clone(), self.at.load(Ordering::Relaxed)) }
    }
}

impl<W> Drop for Visit<'_, W> {
    fn drop(&mut self) {
        if !self.was_good {
            self.round.move_on();
        }
    }
}

/// The error for a login while auth is disabled.
const NOT_ENABLED: &str = "etcdserver: authentication is not enabled";
/// The simulated gRPC error for a refused connection.
const NOT_CONNECTED: &str = "transport error";

/// Whether another member may serve the request, because this one is unreachable or a learner.
pub(crate) fn is_elsewhere(status: &Status) -> bool {
    let text = status.message();
    text == NOT_CONNECTED || text.contains("connection refused") || text.contains("rpc not supported for learner")
}

/// Round-trips a message through its protobuf encoding.
fn wire<T: Message + Default>(message: &T) -> Result<T, Status> {
    T::decode(message.encode_to_vec().as_slice()).map_err(|error| Status::data_loss(error.to_string()))
}

/// Calls the current member, and fails over to the next one if it is unreachable or a learner.
macro_rules! somewhere {
    ($round:expr, $visiting:expr) => {{
        let mut others = $round.ways.len() - 1;
        loop {
            match $round.visit($visiting).await {
                Err(status) if others > 0 && is_elsewhere(&status) => others -= 1,
                answered => break answered,
            }
        }
    }};
}

/// Calls a unary method on a member.
macro_rules! ask {
    ($link:expr, $name:ident, $client:ident, $service:ident, $request:expr) => {
        match $link {
            Self::Network(channels, _) => somewhere!(channels, async |channel: &Channel| {
                let mut client = $client::new(channel.clone());
                // Boxed, or the future of every in-process call would be as large as this one.
                wire(Box::pin(client.$name(channels.identity.sign(wire($request)?))).await?.get_ref())
            }),
            Self::Doors(doors) => somewhere!(doors, {
                let request = doors.identity.sign($request.clone());
                async |door: &LocalClient| {
                    door.ask(|services| async move { services.$service.$name(request).await }).await
                }
            }),
        }
    };
}

/// Retries a call after recoverable auth errors, logging in again if needed.
macro_rules! known {
    ($link:expr, $asking:expr) => {
        loop {
            match $asking {
                Err(status) if $link.identity().remedy(&status) != Remedy::None => $link.introduce(&status).await?,
                answered => break answered,
            }
        }
    };
}

/// Defines unary RPC methods.
macro_rules! unary {
    ($($name:ident: $client:ident, $service:ident, $request:ident -> $response:ident;)*) => {$(
        #[doc = concat!("`", stringify!($name), "`.")]
        ///
        /// # Errors
        /// The member returns an error or is unreachable.
        pub async fn $name(&self, request: &pb::$request) -> Result<pb::$response, Status> {
            known!(self, ask!(self, $name, $client, $service, request))
        }
    )*};
}

impl Link {
    unary! {
        put: KvClient, kv, PutRequest -> PutResponse;
        range: KvClient, kv, RangeRequest -> RangeResponse;
        delete_range: KvClient, kv, DeleteRangeRequest -> DeleteRangeResponse;
        txn: KvClient, kv, TxnRequest -> TxnResponse;
        compact: KvClient, kv, CompactionRequest -> CompactionResponse;
        hash_kv: MaintenanceClient, maintenance, HashKvRequest -> HashKvResponse;
        alarm: MaintenanceClient, maintenance, AlarmRequest -> AlarmResponse;
        defragment: MaintenanceClient, maintenance, DefragmentRequest -> DefragmentResponse;
        move_leader: MaintenanceClient, maintenance, MoveLeaderRequest -> MoveLeaderResponse;
        status: MaintenanceClient, maintenance, StatusRequest -> StatusResponse;
        lease_grant: LeaseClient, lease, LeaseGrantRequest -> LeaseGrantResponse;
        lease_revoke: LeaseClient, lease, LeaseRevokeRequest -> LeaseRevokeResponse;
        lease_leases: LeaseClient, lease, LeaseLeasesRequest -> LeaseLeasesResponse;
        member_add: ClusterClient, cluster, MemberAddRequest -> MemberAddResponse;
        member_remove: ClusterClient, cluster, MemberRemoveRequest -> MemberRemoveResponse;
        member_update: ClusterClient, cluster, MemberUpdateRequest -> MemberUpdateResponse;
        member_promote: ClusterClient, cluster, MemberPromoteRequest -> MemberPromoteResponse;
        lease_time_to_live: LeaseClient, lease, LeaseTimeToLiveRequest -> LeaseTimeToLiveResponse;
        auth_enable: AuthClient, auth, AuthEnableRequest -> AuthEnableResponse;
        auth_disable: AuthClient, auth, AuthDisableRequest -> AuthDisableResponse;
        user_add: AuthClient, auth, AuthUserAddRequest -> AuthUserAddResponse;
        user_delete: AuthClient, auth, AuthUserDeleteRequest -> AuthUserDeleteResponse;
        user_change_password: AuthClient, auth, AuthUserChangePasswordRequest -> AuthUserChangePasswordResponse;
        user_grant_role: AuthClient, auth, AuthUserGrantRoleRequest -> AuthUserGrantRoleResponse;
        user_revoke_role: AuthClient, auth, AuthUserRevokeRoleRequest -> AuthUserRevokeRoleResponse;
        role_add: AuthClient, auth, AuthRoleAddRequest -> AuthRoleAddResponse;
        role_delete: AuthClient, auth, AuthRoleDeleteRequest -> AuthRoleDeleteResponse;
        role_grant_permission: AuthClient, auth, AuthRoleGrantPermissionRequest -> AuthRoleGrantPermissionResponse;
        role_revoke_permission: AuthClient, auth, AuthRoleRevokePermissionRequest -> AuthRoleRevokePermissionResponse;
    }

    /// Calls the `Lock` RPC.
    ///
    /// # Errors
    /// The member returns an error or is unreachable.
    pub async fn lock(&self, request: &LockRequest) -> Result<LockResponse, Status> {
        known!(self, ask!(self, lock, LockClient, lock, request))
    }

    /// Calls the `Unlock` RPC.
    ///
    /// # Errors
    /// The member returns an error or is unreachable.
    pub async fn unlock(&self, request: &UnlockRequest) -> Result<UnlockResponse, Status> {
        known!(self, ask!(self, unlock, LockClient, lock, request))
    }

    /// Replaces the link's identity.
    #[must_use]
    pub fn known_as(mut self, identity: Identity) -> Self {
        match &mut self {
            Self::Network(channels, _) => channels.identity = identity,
            Self::Doors(doors) => doors.identity = identity,
        }
        self
    }

    /// The index of the Raft log entry that issued the client's token, if it has one.
    #[must_use]
    pub fn token(&self) -> Option<u64> {
        if let Identity::User(login) = self.identity() { login.given_at() } else { None }
    }

    const fn identity(&self) -> &Identity {
        match self {
            Self::Network(channels, _) => &channels.identity,
            Self::Doors(doors) => &doors.identity,
        }
    }

    /// Prepares a retry after an auth error: logs in if a token is needed, or waits briefly if the request only raced
    /// with an auth change.
    ///
    /// # Errors
    /// Authentication fails, or no member responds.
    pub(super) async fn introduce(&self, refused: &Status) -> Result<(), Status> {
        match (self.identity().remedy(refused), self.identity()) {
            (Remedy::Token, Identity::User(login)) => Box::pin(self.log_in(login)).await,
            _ => {
                tokio::time::sleep(AGAIN).await;
                Ok(())
            }
        }
    }

    async fn log_in(&self, login: &Login) -> Result<(), Status> {
        // Clear the token first: a request with an invalid token is rejected.
        login.keep(None);
        for password in login.passwords() {
            let request = pb::AuthenticateRequest { name: login.user.clone(), password };
            match ask!(self, authenticate, AuthClient, auth, &request) {
                Ok(response) => {
                    login.keep(Some(response.token));
                    return Ok(());
                }
                Err(status) if status.message() == NOT_ENABLED => return Ok(()),
                Err(status) if status.message() == NOT_LET_IN => {}
                Err(status) => return Err(status),
            }
        }
        Err(Status::invalid_argument(NOT_LET_IN))
    }

    #[must_use]
    pub const fn places(&self) -> usize {
        match self {
            Self::Network(channels, _) => channels.ways.len(),
            Self::Doors(doors) => doors.ways.len(),
        }
    }

    /// Sends the next request to the member at `place`.
    pub fn go_to(&self, place: usize) {
        match self {
            Self::Network(channels, _) => channels.at.store(place, Ordering::Relaxed),
            Self::Doors(doors) => doors.at.store(place, Ordering::Relaxed),
        }
    }

    /// The index of the member that the last request went to.
    #[must_use]
    pub fn place(&self) -> usize {
        match self {
            Self::Network(channels, _) => channels.visited.load(Ordering::Relaxed),
            Self::Doors(doors) => doors.visited.load(Ordering::Relaxed),
        }
    }

    /// Opens a stream of range chunks.
    ///
    /// # Errors
    /// The member returns an error or is unreachable.
    pub async fn range_stream(&self, request: &pb::RangeRequest) -> Result<Streaming<pb::RangeStreamResponse>, Status> {
        known!(self, self.open_range_stream(request).await)
    }

    async fn open_range_stream(
        &self,
        request: &pb::RangeRequest,
    ) -> Result<Streaming<pb::RangeStreamResponse>, Status> {
        match self {
            Self::Network(channels, _) => {
                let stream = somewhere!(channels, async |channel: &Channel| {
                    let mut client = KvClient::new(channel.clone());
                    Box::pin(client.range_stream(channels.identity.sign(wire(request)?))).await
                })?;
                let stream = stream.into_inner();
                let by_wire = stream.map(|message| message.and_then(|message| wire(&message)));
                Ok(Streaming::from_stream(Box::pin(by_wire)))
            }
            Self::Doors(doors) => {
                let stream = somewhere!(doors, {
                    let request = doors.identity.sign(request.clone());
                    async |door: &LocalClient| {
                        door.ask(|services| async move { services.kv.range_stream(request).await }).await
                    }
                })?;
                Ok(Streaming::from_stream(Box::pin(stream)))
            }
        }
    }

    /// Opens a stream of snapshot chunks.
    ///
    /// # Errors
    /// The member returns an error or is unreachable.
    pub async fn snapshot(&self, request: &pb::SnapshotRequest) -> Result<Streaming<pb::SnapshotResponse>, Status> {
        match self {
            Self::Network(channels, _) => {
                let stream = somewhere!(channels, async |channel: &Channel| {
                    MaintenanceClient::new(channel.clone()).snapshot(channels.identity.sign(wire(request)?)).await
                })?;
                let stream = stream.into_inner();
                let by_wire = stream.map(|message| message.and_then(|message| wire(&message)));
                Ok(Streaming::from_stream(Box::pin(by_wire)))
            }
            Self::Doors(doors) => {
                let stream = somewhere!(doors, {
                    let request = doors.identity.sign(*request);
                    async |door: &LocalClient| {
                        door.ask(|services| async move { services.maintenance.snapshot(request).await }).await
                    }
                })?;
                Ok(Streaming::from_stream(Box::pin(stream)))
            }
        }
    }

    /// Sends one keep-alive on a new stream. Returns `None` if the stream ends without a response.
    ///
    /// # Errors
    /// The member returns an error or is unreachable.
    pub async fn renew(
        &self,
        request: pb::LeaseKeepAliveRequest,
    ) -> Result<Option<pb::LeaseKeepAliveResponse>, Status> {
        known!(self, self.renew_once(request).await)
    }

    async fn renew_once(
        &self,
        request: pb::LeaseKeepAliveRequest,
    ) -> Result<Option<pb::LeaseKeepAliveResponse>, Status> {
        match self {
            Self::Network(channels, _) => somewhere!(channels, async |channel: &Channel| {
                let requests = channels.identity.sign(tokio_stream::iter([wire(&request)?]));
                let mut answers = LeaseClient::new(channel.clone()).lease_keep_alive(requests).await?.into_inner();
                answers.message().await?.map(|answer| wire(&answer)).transpose()
            }),
            Self::Doors(doors) => {
                somewhere!(doors, {
                    let requests = Streaming::from_stream(Box::pin(tokio_stream::iter([Ok(request)])));
                    let requests = doors.identity.sign(requests);
                    let asking = move |services: Arc<crate::local_client::Services>| async move {
                        let mut answers = services.lease.lease_keep_alive(requests).await?.into_inner();
                        Ok(Response::new(answers.next().await.transpose()?))
                    };
                    async move |door: &LocalClient| door.ask(asking).await
                })
            }
        }
    }

    /// Opens a watch stream that buffers up to `appetite` messages for the client.
    ///
    /// # Errors
    /// The member returns an error or is unreachable.
    pub async fn watch(&self, requests: mpsc::Receiver<pb::WatchRequest>, appetite: u64) -> Result<Watching, Status> {
        match self {
            Self::Network(channels, gates) => {
                // Each new stream goes to the next member, whether the last one ended or the client closed it.
                channels.move_on();
                let gate = gates.open(appetite);
                let requests = ReceiverStream::new(requests).filter_map(|request| wire(&request).ok());
                let mut request = channels.identity.sign(requests);
                let number = gate.to_string().parse().map_err(|_| Status::internal("digits are lawful"))?;
                request.metadata_mut().insert(GATE, number);
                let responses = WatchClient::new(channels.way().clone()).watch(request).await?.into_inner();
                Ok(Watching::Network { responses, gates: gates.clone(), gate })
            }
            Self::Doors(doors) => {
                doors.move_on();
                for _ in doors.ways.iter().skip(1).filter(|_| !doors.way().is_open()) {
                    doors.move_on();
                }
                doors.visited.store(doors.at.load(Ordering::Relaxed) % doors.ways.len(), Ordering::Relaxed);
                doors.way().watch(doors.identity.sign(requests), appetite).map(Watching::Door)
            }
        }
    }
}

/// The client side of a watch stream.
pub enum Watching {
    /// Over the network, throttled by a read gate.
    Network {
        responses: Streaming<pb::WatchResponse>,
        gates: ReadGates,
        /// The number of this stream's gate.
        gate: u64,
    },
    /// In-process.
    Door(Fetched<pb::WatchResponse>),
}

impl Watching {
    /// The next message, or `None` at the end of the stream.
    ///
    /// # Errors
    /// The stream failed.
    pub async fn message(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        match self {
            Self::Network { responses, .. } => responses.message().await?.map(|message| wire(&message)).transpose(),
            Self::Door(fetched) => fetched.responses.message().await,
        }
    }

    /// Returns a flow-control credit after the client has processed a message.
    pub fn done(&self) {
        match self {
            Self::Network { gates, gate, .. } => gates.give(*gate),
            // Capacity was already released when the message was received.
            Self::Door(_) => {}
        }
    }
}
