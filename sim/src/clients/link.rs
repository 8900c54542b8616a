//! Connects a client to the members: over madsim-tonic in full-server runs, and through the [`LocalClient`] in engine
//! runs.
//!
//! madsim passes Rust values, not bytes, so every message on the simulated network is encoded and decoded here, in both
//! directions. In-process calls skip that step.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use detcd_proto::etcdserverpb as pb;
use detcd_proto::v3electionpb::election_client::ElectionClient;
use detcd_proto::v3electionpb::election_server::Election as _;
use detcd_proto::v3electionpb::{CampaignRequest, CampaignResponse};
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
use tonic::{Request, Response, Status, Streaming};

use super::balanced::GoHead;
use super::identity::{Identity, Login, RETRY_DELAY, Recovery};
use super::proxy;
use crate::clients::local_client::{LocalClient, LocalStream};
use crate::clients::read_gate::{GATE_METADATA_KEY, ReadGates};
use crate::clients::users::Users;
use crate::record::auth::AUTH_FAILED;
use crate::scenario::addresses::address;
use crate::scenario::options::Kind;

/// The endpoints of all members of a run. Clones share state.
#[derive(Clone, Default)]
pub struct Endpoints {
    /// In-process client of the first member.
    pub local_client: LocalClient,
    /// In-process clients of the other members of a cluster.
    others: Vec<LocalClient>,
    /// Flow control that slows down simulated watch streams.
    pub gates: ReadGates,
    /// The number of links created so far.
    link_count: Arc<AtomicUsize>,
    /// The run's users, if it uses authentication.
    pub users: Option<Users>,
}

impl Endpoints {
    /// Endpoints for all members of a cluster. `doors` must not be empty.
    #[must_use]
    pub fn for_members(mut local_clients: Vec<LocalClient>, gates: ReadGates) -> Self {
        let local_client = local_clients.remove(0);
        Self { local_client, others: local_clients, gates, ..Self::default() }
    }

    /// A link for a workload client, which may be a user with limited permissions.
    #[must_use]
    pub fn link_for_client(&self, client: u64, kind: Kind) -> Link {
        let identity = self.users.as_ref().map_or(Identity::Anonymous, |users| users.identity_of(client));
        self.link(kind).with_identity(identity)
    }

    /// A link with unrestricted permissions, for a run of this kind.
    #[must_use]
    pub fn link(&self, kind: Kind) -> Link {
        let identity = if self.users.is_some() { Identity::root() } else { Identity::Anonymous };
        self.anonymous_link(kind).with_identity(identity)
    }

    fn anonymous_link(&self, kind: Kind) -> Link {
        let first = self.link_count.fetch_add(1, Ordering::Relaxed);
        if kind.has_network() {
            let url = |index| format!("http://{}", address(index));
            let channel = |index| Endpoint::from_shared(url(index)).expect("a valid URL").connect_lazy();
            let channels = (0..=self.others.len()).map(channel).collect();
            return Link::Network(RoundRobin::new(channels, first), self.gates.clone());
        }
        Link::Local(RoundRobin::new([&self.local_client].into_iter().chain(&self.others).cloned().collect(), first))
    }
}

/// One client's connection to the members.
#[derive(Clone)]
pub enum Link {
    /// Generated gRPC clients over the simulated network.
    Network(RoundRobin<Channel>, ReadGates),
    /// Direct calls to the services.
    Local(RoundRobin<LocalClient>),
}

/// The endpoints of all members, and the one that the client currently uses. After an error or a timeout the client
/// fails over to the next member. Clones rotate independently.
pub struct RoundRobin<W> {
    endpoints: Vec<W>,
    current: AtomicUsize,
    /// Index of the member that the last request went to.
    last_used: AtomicUsize,
    identity: Identity,
    /// Set for a client that balances: it moves to the next member after every request.
    go_head: Option<GoHead>,
}

/// A request in flight. Dropping it advances to the next member, unless the request succeeded.
struct FailoverGuard<'a, W> {
    round_robin: &'a RoundRobin<W>,
    succeeded: bool,
}

impl<W> RoundRobin<W> {
    const fn new(endpoints: Vec<W>, first: usize) -> Self {
        Self {
            endpoints,
            current: AtomicUsize::new(first),
            last_used: AtomicUsize::new(0),
            identity: Identity::Anonymous,
            go_head: None,
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = self.identity.with_credentials(message);
        if let Some(head) = self.go_head {
            head.add_to(&mut request);
        }
        request
    }

    fn endpoint(&self) -> &W {
        &self.endpoints[self.current.load(Ordering::Relaxed) % self.endpoints.len()]
    }

    fn advance(&self) {
        self.current.fetch_add(1, Ordering::Relaxed);
    }

    async fn attempt<T>(&self, call: impl AsyncFnOnce(&W) -> Result<T, Status>) -> Result<T, Status> {
        self.last_used.store(self.current.load(Ordering::Relaxed) % self.endpoints.len(), Ordering::Relaxed);
        let mut guard = FailoverGuard { round_robin: self, succeeded: false };
        let result = call(self.endpoint()).await;
        guard.succeeded = result.is_ok();
        result
    }
}

impl<W: Clone> Clone for RoundRobin<W> {
    fn clone(&self) -> Self {
        Self {
            identity: self.identity.clone(),
            go_head: self.go_head,
            ..Self::new(self.endpoints.clone(), self.current.load(Ordering::Relaxed))
        }
    }
}

impl<W> Drop for FailoverGuard<'_, W> {
    fn drop(&mut self) {
        if !self.succeeded || self.round_robin.go_head.is_some() {
            self.round_robin.advance();
        }
    }
}

/// The error for a login while auth is disabled.
const NOT_ENABLED: &str = "etcdserver: authentication is not enabled";
/// The simulated gRPC error for a refused connection.
const NOT_CONNECTED: &str = "transport error";

/// Whether another member may serve the request, because this one is unreachable or a learner.
pub(crate) fn should_fail_over(status: &Status) -> bool {
    let text = status.message();
    text == NOT_CONNECTED || text.contains("connection refused") || text.contains("rpc not supported for learner")
}

/// Round-trips a message through its protobuf encoding.
fn round_trip<T: Message + Default>(message: &T) -> Result<T, Status> {
    T::decode(message.encode_to_vec().as_slice()).map_err(|error| Status::data_loss(error.to_string()))
}

/// Calls the current member, and fails over to the next one if it is unreachable or a learner.
macro_rules! with_failover {
    ($round:expr, $call:expr) => {{
        let mut others = $round.endpoints.len() - 1;
        loop {
            match $round.attempt($call).await {
                Err(status) if others > 0 && should_fail_over(&status) => others -= 1,
                result => break result,
            }
        }
    }};
}

/// Calls a unary method on a member.
macro_rules! call_unary {
    ($link:expr, $name:ident, $client:ident, $service:ident, $request:expr) => {
        match $link {
            Self::Network(channels, _) => with_failover!(channels, async |channel: &Channel| {
                let mut client = $client::new(channel.clone());
                // Boxed, or the future of every in-process call would be as large as this one.
                round_trip(
                    Box::pin(client.$name(channels.identity.with_credentials(round_trip($request)?))).await?.get_ref(),
                )
            }),
            Self::Local(clients) => with_failover!(clients, {
                let request = clients.request($request.clone());
                async |client: &LocalClient| {
                    client.call(|services| async move { services.$service.$name(request).await }).await
                }
            }),
        }
    };
}

/// Retries a call after recoverable auth errors, logging in again if needed.
macro_rules! with_auth_retry {
    ($link:expr, $call:expr) => {
        loop {
            match $call {
                Err(status) if $link.identity().recovery(&status) != Recovery::None => $link.recover(&status).await?,
                result => break result,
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
            with_auth_retry!(self, call_unary!(self, $name, $client, $service, request))
        }
    )*};
}

impl Link {
    unary! {
        put: KvClient, kv, PutRequest -> PutResponse;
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

    /// Calls the `Range` RPC.
    ///
    /// # Errors
    /// The member returns an error or is unreachable.
    pub async fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        match self {
            Self::Local(clients) if request.serializable && clients.endpoint().proxy.is_some() => with_auth_retry!(
                self,
                with_failover!(clients, {
                    let request = clients.request(request.clone());
                    async |client: &LocalClient| {
                        Box::pin(proxy::range(client.proxy.as_ref().expect("every member has a proxy"), request)).await
                    }
                })
            ),
            _ => with_auth_retry!(self, call_unary!(self, range, KvClient, kv, request)),
        }
    }

    /// Calls the `Lock` RPC.
    ///
    /// # Errors
    /// The member returns an error or is unreachable.
    pub async fn lock(&self, request: &LockRequest) -> Result<LockResponse, Status> {
        with_auth_retry!(self, call_unary!(self, lock, LockClient, lock, request))
    }

    /// Calls the `Campaign` RPC.
    pub async fn campaign(&self, request: &CampaignRequest) -> Result<CampaignResponse, Status> {
        with_auth_retry!(self, call_unary!(self, campaign, ElectionClient, election, request))
    }

    /// Calls the `Unlock` RPC.
    ///
    /// # Errors
    /// The member returns an error or is unreachable.
    pub async fn unlock(&self, request: &UnlockRequest) -> Result<UnlockResponse, Status> {
        with_auth_retry!(self, call_unary!(self, unlock, LockClient, lock, request))
    }

    /// Replaces the link's identity.
    #[must_use]
    pub fn with_identity(mut self, identity: Identity) -> Self {
        match &mut self {
            Self::Network(channels, _) => channels.identity = identity,
            Self::Local(clients) => clients.identity = identity,
        }
        self
    }

    /// Makes an in-process link balance its requests, and present itself as etcd's Go client.
    pub(crate) fn balancing(mut self, head: GoHead) -> Self {
        let Self::Local(clients) = &mut self else { unreachable!("only in-process clients balance") };
        clients.go_head = Some(head);
        self
    }

    pub(super) const fn is_balancing(&self) -> bool {
        matches!(self, Self::Local(clients) if clients.go_head.is_some())
    }

    /// The index of the Raft log entry that issued the client's token, if it has one.
    #[must_use]
    pub fn token_index(&self) -> Option<u64> {
        if let Identity::User(login) = self.identity() { login.token_index() } else { None }
    }

    const fn identity(&self) -> &Identity {
        match self {
            Self::Network(channels, _) => &channels.identity,
            Self::Local(clients) => &clients.identity,
        }
    }

    /// Prepares a retry after an auth error: logs in if a token is needed, or waits briefly if the request only raced
    /// with an auth change.
    ///
    /// # Errors
    /// Authentication fails, or no member responds.
    pub(super) async fn recover(&self, status: &Status) -> Result<(), Status> {
        match (self.identity().recovery(status), self.identity()) {
            (Recovery::Reauthenticate, Identity::User(login)) => Box::pin(self.log_in(login)).await,
            _ => {
                tokio::time::sleep(RETRY_DELAY).await;
                Ok(())
            }
        }
    }

    async fn log_in(&self, login: &Login) -> Result<(), Status> {
        // Clear the token first: a request with an invalid token is rejected.
        login.set_token(None);
        for password in login.passwords() {
            let request = pb::AuthenticateRequest { name: login.user.clone(), password };
            match call_unary!(self, authenticate, AuthClient, auth, &request) {
                Ok(response) => {
                    login.set_token(Some(response.token));
                    return Ok(());
                }
                Err(status) if status.message() == NOT_ENABLED => return Ok(()),
                Err(status) if status.message() == AUTH_FAILED => {}
                Err(status) => return Err(status),
            }
        }
        Err(Status::invalid_argument(AUTH_FAILED))
    }

    #[must_use]
    pub const fn member_count(&self) -> usize {
        match self {
            Self::Network(channels, _) => channels.endpoints.len(),
            Self::Local(clients) => clients.endpoints.len(),
        }
    }

    /// Sends the next request to the member at `place`.
    pub fn select_member(&self, index: usize) {
        match self {
            Self::Network(channels, _) => channels.current.store(index, Ordering::Relaxed),
            Self::Local(clients) => clients.current.store(index, Ordering::Relaxed),
        }
    }

    /// The index of the member that the last request went to.
    #[must_use]
    pub fn member(&self) -> usize {
        match self {
            Self::Network(channels, _) => channels.last_used.load(Ordering::Relaxed),
            Self::Local(clients) => clients.last_used.load(Ordering::Relaxed),
        }
    }

    /// Opens a stream of range chunks.
    ///
    /// # Errors
    /// The member returns an error or is unreachable.
    pub async fn range_stream(&self, request: &pb::RangeRequest) -> Result<Streaming<pb::RangeStreamResponse>, Status> {
        with_auth_retry!(self, self.open_range_stream(request).await)
    }

    async fn open_range_stream(
        &self,
        request: &pb::RangeRequest,
    ) -> Result<Streaming<pb::RangeStreamResponse>, Status> {
        match self {
            Self::Network(channels, _) => {
                let stream = with_failover!(channels, async |channel: &Channel| {
                    let mut client = KvClient::new(channel.clone());
                    Box::pin(client.range_stream(channels.identity.with_credentials(round_trip(request)?))).await
                })?;
                let stream = stream.into_inner();
                let decoded = stream.map(|message| message.and_then(|message| round_trip(&message)));
                Ok(Streaming::from_stream(Box::pin(decoded)))
            }
            Self::Local(clients) => {
                let stream = with_failover!(clients, {
                    let request = clients.request(request.clone());
                    async |client: &LocalClient| {
                        client.call(|services| async move { services.kv.range_stream(request).await }).await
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
                let stream = with_failover!(channels, async |channel: &Channel| {
                    MaintenanceClient::new(channel.clone())
                        .snapshot(channels.identity.with_credentials(round_trip(request)?))
                        .await
                })?;
                let stream = stream.into_inner();
                let decoded = stream.map(|message| message.and_then(|message| round_trip(&message)));
                Ok(Streaming::from_stream(Box::pin(decoded)))
            }
            Self::Local(clients) => {
                let stream = with_failover!(clients, {
                    let request = clients.request(*request);
                    async |client: &LocalClient| {
                        client.call(|services| async move { services.maintenance.snapshot(request).await }).await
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
        with_auth_retry!(self, self.renew_once(request).await)
    }

    async fn renew_once(
        &self,
        request: pb::LeaseKeepAliveRequest,
    ) -> Result<Option<pb::LeaseKeepAliveResponse>, Status> {
        match self {
            Self::Network(channels, _) => with_failover!(channels, async |channel: &Channel| {
                let requests = channels.identity.with_credentials(tokio_stream::iter([round_trip(&request)?]));
                let mut responses = LeaseClient::new(channel.clone()).lease_keep_alive(requests).await?.into_inner();
                responses.message().await?.map(|response| round_trip(&response)).transpose()
            }),
            Self::Local(clients) => {
                with_failover!(clients, {
                    let requests = Streaming::from_stream(Box::pin(tokio_stream::iter([Ok(request)])));
                    let requests = clients.request(requests);
                    let caller = proxy::caller(&requests);
                    let call = move |services: Arc<crate::clients::local_client::Services>| async move {
                        let mut responses = services.lease.lease_keep_alive(requests).await?.into_inner();
                        Ok(Response::new(responses.next().await.transpose()?))
                    };
                    async move |client: &LocalClient| match &client.proxy {
                        Some(proxy) => proxy.renew(caller, request.id).await.map(Some),
                        None => client.call(call).await,
                    }
                })
            }
        }
    }

    /// Opens a watch stream that buffers up to `capacity` messages for the client.
    ///
    /// # Errors
    /// The member returns an error or is unreachable.
    pub async fn watch(
        &self,
        requests: mpsc::Receiver<pb::WatchRequest>,
        capacity: u64,
    ) -> Result<WatchStream, Status> {
        match self {
            Self::Network(channels, gates) => {
                // Each new stream goes to the next member, whether the last one ended or the client closed it.
                channels.advance();
                let gate = gates.open(capacity);
                let requests = ReceiverStream::new(requests).filter_map(|request| round_trip(&request).ok());
                let mut request = channels.identity.with_credentials(requests);
                let number =
                    gate.to_string().parse().map_err(|_| Status::internal("gate number is not valid metadata"))?;
                request.metadata_mut().insert(GATE_METADATA_KEY, number);
                let responses = WatchClient::new(channels.endpoint().clone()).watch(request).await?.into_inner();
                Ok(WatchStream::Network { responses, gates: gates.clone(), gate })
            }
            Self::Local(clients) => {
                clients.advance();
                for _ in clients.endpoints.iter().skip(1).filter(|_| !clients.endpoint().is_open()) {
                    clients.advance();
                }
                clients
                    .last_used
                    .store(clients.current.load(Ordering::Relaxed) % clients.endpoints.len(), Ordering::Relaxed);
                let requests = clients.request(requests);
                match &clients.endpoint().proxy {
                    Some(proxy) => Ok(WatchStream::Proxied(proxy::watch(proxy, requests))),
                    None => clients.endpoint().watch(requests, capacity).map(WatchStream::Local),
                }
            }
        }
    }
}

/// The client side of a watch stream.
pub enum WatchStream {
    /// Over the network, throttled by a read gate.
    Network {
        responses: Streaming<pb::WatchResponse>,
        gates: ReadGates,
        /// The number of this stream's gate.
        gate: u64,
    },
    /// In-process.
    Local(LocalStream<pb::WatchResponse>),
    /// In-process, through a proxy.
    Proxied(Streaming<pb::WatchResponse>),
}

impl WatchStream {
    /// The next message, or `None` at the end of the stream.
    ///
    /// # Errors
    /// The stream failed.
    pub async fn message(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        match self {
            Self::Network { responses, .. } => {
                responses.message().await?.map(|message| round_trip(&message)).transpose()
            }
            Self::Local(stream) => stream.responses.message().await,
            Self::Proxied(responses) => responses.message().await,
        }
    }

    /// Returns a flow-control credit after the client has processed a message.
    pub fn release_credit(&self) {
        match self {
            Self::Network { gates, gate, .. } => gates.return_credit(*gate),
            // Capacity was already released when the message was received.
            Self::Local(_) | Self::Proxied(_) => {}
        }
    }
}
