//! Authentication and authorization of client requests.
//!
//! Every proposal, read and watch requires a [`Caller`], which is built from request metadata in one place.
//! [`permit::check`] alone makes authorization decisions; writes are checked again when they are applied.
//!
//! Invariant: an authorized read is answered only if the auth revision has not changed since the check.

pub mod authenticator;
pub mod jwt;
pub mod passwords;
pub mod refusals;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_common::status;
use detcd_core::apply::permit::{self, Action, Denial};
use detcd_core::auth::AuthInfo;
use detcd_core::ids::Index;
use detcd_core::mvcc::View as _;
use detcd_core::reply::Rejected;
use detcd_core::watch::Create;
use detcd_io::clock::{Instant, wall_millis};
use detcd_io::codec::entry;
use detcd_io::handle::WhenFull;
use detcd_io::store::backend::Backend;
use tonic::{Request, Status};

use self::authenticator::TokenKind;
use crate::certificate::ClientCertificate;
use crate::context::ServerContext;
use crate::header;
use crate::overload::BusyConnection;
use crate::timeline::{Phase, Timeline};

/// Metadata keys in which clients and gateways send their token.
const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];

/// The unverified credentials and per-request state of a request's sender.
#[derive(Clone, Debug)]
#[must_use = "the caller must be authorized"]
pub struct Caller {
    principal: Principal,
    /// The request's type name, for logging denials.
    request_type: &'static str,
    /// Whether the request waits or is rejected when the member is at its request limit.
    pub(crate) when_full: WhenFull,
    /// The request's timeline, if it arrived over a socket.
    pub(crate) timeline: Option<Timeline>,
}

#[derive(Clone, Debug)]
enum Principal {
    /// A client, with the credentials that came with its request.
    Client {
        /// The token from a previous Authenticate call.
        token: Option<String>,
        /// The common name of the client certificate.
        common_name: Option<Arc<str>>,
    },
    /// A user whose token was verified when a long-running request started.
    User(String),
    /// This member, or a peer that has already authorized its client.
    Member,
}

impl Caller {
    /// The caller for a member's own requests and those it makes for a peer.
    pub const MEMBER: Self =
        Self { principal: Principal::Member, request_type: "", when_full: WhenFull::Wait, timeline: None };

    /// Extracts the caller from a request. A token takes precedence over a certificate, even if the token is invalid.
    pub(crate) fn from_request<T>(request: &Request<T>) -> Self {
        let headers = request.metadata().as_ref();
        let token = TOKEN_KEYS.into_iter().find_map(|key| header::find(headers, key));
        let certificate = request.extensions().get::<ClientCertificate>();
        // A gateway presents its own certificate, not the client's.
        let certificate = certificate.filter(|_| header::find(headers, "grpcgateway-accept").is_none());
        let common_name = certificate.map(|certificate| Arc::clone(&certificate.common_name));
        let principal = Principal::Client { token: token.map(|token| parse_token(token.as_bytes())), common_name };
        let when_full = request.extensions().get::<BusyConnection>().map_or(WhenFull::Wait, |_| WhenFull::Refuse);
        Self {
            principal,
            request_type: refusals::type_path::<T>(),
            when_full,
            timeline: request.extensions().get().cloned(),
        }
    }

    /// A client that sent a request of type `T` with this token, if any.
    pub fn with_token<T>(token: Option<&[u8]>) -> Self {
        let principal = Principal::Client { token: token.map(parse_token), common_name: None };
        Self { principal, request_type: refusals::type_path::<T>(), when_full: WhenFull::Wait, timeline: None }
    }

    /// Records that the request has entered `phase`.
    pub(crate) fn enter(&self, phase: Phase) {
        if let Some(timeline) = &self.timeline {
            timeline.enter(phase, Instant::now());
        }
    }

    /// The client's token, for forwarding to a peer that must also verify it.
    #[must_use]
    pub fn token(&self) -> Option<&str> {
        match &self.principal {
            Principal::Client { token, .. } => token.as_deref(),
            Principal::User(_) | Principal::Member => None,
        }
    }
}

/// Strips the `Bearer` scheme. Invalid UTF-8 is converted lossily and later rejected as an invalid token.
fn parse_token(token: &[u8]) -> String {
    let token = String::from_utf8_lossy(token);
    token.strip_prefix("Bearer ").unwrap_or(&token).to_owned()
}

/// A watch create request after its permission check: the request, or the reason it was denied.
#[derive(Debug)]
pub(crate) struct CheckedWatch(Result<Create, Rejected>);

impl CheckedWatch {
    pub(crate) fn into_inner(self) -> Result<Create, Rejected> {
        self.0
    }
}

/// A caller with admin permission: an administrator, or this member itself.
#[derive(Debug)]
pub struct Administrator(Caller);

impl Administrator {
    /// The administrator for a member's own requests and those it makes for a peer.
    pub const MEMBER: Self = Self(Caller::MEMBER);

    pub const fn caller(&self) -> &Caller {
        &self.0
    }
}

/// Authorization for a read. It is invalidated when users or roles change.
#[derive(Debug)]
#[must_use = "the permit must be rechecked before responding"]
pub struct Permit {
    /// The auth revision at the time of the check; zero if no recheck is needed.
    revision: u64,
}

impl<B: Backend> ServerContext<B> {
    /// Authenticates the caller. Returns the user and auth revision that go into the Raft entry's header.
    ///
    /// # Errors
    /// The token is invalid.
    pub(crate) async fn identify(&self, caller: &Caller) -> Result<AuthInfo, Rejected> {
        let (token, certified) = match &caller.principal {
            Principal::Client { token, common_name } => (token, common_name),
            Principal::User(name) => {
                return Ok(AuthInfo { username: name.clone(), revision: self.store().auth().revision() });
            }
            Principal::Member => return Ok(AuthInfo::default()),
        };
        // While authentication is disabled, tokens are ignored, even invalid ones.
        if let Some(token) = token
            && self.store().is_auth_enabled()
        {
            let info = match self.auth().tokens() {
                TokenKind::Simple => self.resolve_simple_token(caller, token).await,
                TokenKind::Jwt(jwt) => jwt.verify(token, Duration::from_millis(wall_millis())),
                TokenKind::None => None,
            };
            return info.ok_or_else(|| {
                self.counters().refusals.count(Rejected::InvalidAuthToken);
                Rejected::InvalidAuthToken
            });
        }
        // The certificate's name is used even with authentication disabled: the entry may be applied after it is
        // enabled.
        Ok(certified.as_ref().map_or_else(AuthInfo::default, |name| AuthInfo {
            username: name.to_string(),
            revision: self.store().auth().revision(),
        }))
    }

    /// Resolves the caller's token to a user name, for a request that may outlive the token. Permissions are still
    /// checked on every use.
    pub(crate) async fn resolve_user(&self, caller: &Caller) -> Caller {
        let principal = match self.identify(caller).await {
            Ok(info) if !info.username.is_empty() => Principal::User(info.username),
            _ => caller.principal.clone(),
        };
        Caller { principal, ..caller.clone() }
    }

    /// Looks up the user of a simple token. Simple tokens always use the current auth revision.
    async fn resolve_simple_token(&self, caller: &Caller, token: &str) -> Option<AuthInfo> {
        let mut user = self.store().user_for_token(token);
        if user.is_none() && is_token_unapplied(token, self.driver().gauges().applied()) {
            // Another member issued the token, in an entry that this member has not applied yet.
            self.read_barrier(caller).await.ok()?;
            user = self.store().user_for_token(token);
        }
        user.map(|username| AuthInfo { username, revision: self.store().auth().revision() })
    }

    /// Authorizes an action that does not go through Raft.
    ///
    /// # Errors
    /// Authentication failed or permission was denied.
    pub async fn permit(&self, caller: &Caller, action: Action<'_>) -> Result<Permit, Status> {
        if matches!(caller.principal, Principal::Member) || !self.store().is_auth_enabled() {
            return Ok(Permit { revision: 0 });
        }
        let info = self.identify(caller).await.map_err(rejection_status)?;
        let view = self.store().view();
        permit::check(&view, &info, action)
            .map_err(|denial| rejection_status(self.on_denial(caller, &info, &denial)))?;
        let revision = match action {
            Action::Range(_) | Action::ReadTxn(_) => info.revision,
            _ => view.auth().revision(),
        };
        Ok(Permit { revision })
    }

    /// Requires admin permission.
    ///
    /// # Errors
    /// Authentication failed or permission was denied.
    pub async fn require_admin(&self, caller: Caller) -> Result<Administrator, Status> {
        // As in etcd, there is no recheck if users or roles change in the meantime.
        let _permit = self.permit(&caller, Action::Administer).await?;
        Ok(Administrator(caller))
    }

    /// Checks permission for a watch on the range as the client sent it, before any later normalization.
    pub(crate) async fn check_watch_permission(&self, caller: &Caller, watch: Create) -> CheckedWatch {
        // A negative start revision is rejected later, for being compacted.
        if watch.start < 0 || !self.store().is_auth_enabled() {
            return CheckedWatch(Ok(watch));
        }
        let key = if watch.key.is_empty() { b"\0" } else { &watch.key[..] };
        let action = Action::Watch { key, range_end: &watch.range_end };
        let result = match self.identify(caller).await {
            Ok(info) => {
                let result = permit::check(&self.store().view(), &info, action);
                result.map_err(|denial| self.on_denial(caller, &info, &denial))
            }
            Err(reason) => Err(reason),
        };
        CheckedWatch(result.map(|()| watch))
    }

    /// Revalidates a permit once the response is ready.
    ///
    /// # Errors
    /// Users or roles have changed.
    pub fn recheck(&self, permit: &Permit) -> Result<(), Status> {
        if permit.revision != 0 && permit.revision != self.store().auth().revision() {
            self.counters().refusals.count(Rejected::AuthOldRevision);
            return Err(rejection_status(Rejected::AuthOldRevision));
        }
        Ok(())
    }

    fn on_denial(&self, caller: &Caller, info: &AuthInfo, denial: &Denial) -> Rejected {
        self.counters().refusals.on_denial(&info.username, caller.request_type, denial);
        denial.reason
    }

    /// Counts and logs a permission failure of an entry that `caller` proposed and apply rejected. The missing
    /// permission is found by checking the entry again against the current users and roles.
    pub(crate) fn on_rejected(&self, caller: &Caller, payload: &Bytes, reason: Rejected) {
        if !refusals::is_auth_error(reason) {
            return;
        }
        let request = entry::decode(payload.clone()).expect("it was applied");
        let info = AuthInfo { username: request.header.username, revision: request.header.auth_revision };
        let result = permit::check(&self.store().view(), &info, Action::Apply(&request.command));
        // Users or roles may have changed since the entry was applied, so the check may now pass.
        let fallback = || (reason == Rejected::PermissionDenied).then(|| reason.into());
        if let Some(denial) = result.err().filter(|denial| denial.reason == reason).or_else(fallback) {
            self.on_denial(caller, &info, &denial);
        }
    }
}

/// Whether `token` is a simple token whose entry has not been applied yet.
fn is_token_unapplied(token: &str, applied: Index) -> bool {
    let index = token.split_once('.').and_then(|(_, index)| index.parse().ok());
    index.is_some_and(|index| applied <= Index(index))
}

fn rejection_status(reason: Rejected) -> Status {
    status::status(status::rejected(reason))
}
