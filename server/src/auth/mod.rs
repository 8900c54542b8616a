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
use crate::status;
use crate::timeline::{Phase, Timeline};

/// Metadata keys in which clients and gateways send their token.
const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];

/// The unverified credentials and per-request state of a request's sender.
#[derive(Clone, Debug)]
#[must_use = "whoever asks must be checked"]
pub struct Caller {
    who: Who,
    /// The request's type name, for logging denials.
    request: &'static str,
    /// Whether the request waits or is rejected when the member is at its request limit.
    pub(crate) when_full: WhenFull,
    /// The request's timeline, if it arrived over a socket.
    pub(crate) timeline: Option<Timeline>,
}

#[derive(Clone, Debug)]
enum Who {
    /// A client, with the credentials that came with its request.
    Client {
        /// The token from a previous Authenticate call.
        token: Option<String>,
        /// The common name of the client certificate.
        certified: Option<Arc<str>>,
    },
    /// A user whose token was verified when a long-running request started.
    User(String),
    /// This member, or a peer that has already authorized its client.
    Member,
}

impl Caller {
    /// The caller for a member's own requests and those it makes for a peer.
    pub const MEMBER: Self = Self { who: Who::Member, request: "", when_full: WhenFull::Wait, timeline: None };

    /// Extracts the caller from a request. A token takes precedence over a certificate, even if the token is invalid.
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        let headers = request.metadata().as_ref();
        let token = TOKEN_KEYS.into_iter().find_map(|key| header::find(headers, key));
        let certificate = request.extensions().get::<ClientCertificate>();
        // A gateway presents its own certificate, not the client's.
        let certificate = certificate.filter(|_| header::find(headers, "grpcgateway-accept").is_none());
        let certified = certificate.map(|certificate| Arc::clone(&certificate.common_name));
        let who = Who::Client { token: token.map(|token| text(token.as_bytes())), certified };
        let when_full = request.extensions().get::<BusyConnection>().map_or(WhenFull::Wait, |_| WhenFull::Refuse);
        Self { who, request: refusals::path::<T>(), when_full, timeline: request.extensions().get().cloned() }
    }

    /// A client that sent a request of type `T` with this token, if any.
    pub fn with_token<T>(token: Option<&[u8]>) -> Self {
        let who = Who::Client { token: token.map(text), certified: None };
        Self { who, request: refusals::path::<T>(), when_full: WhenFull::Wait, timeline: None }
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
        match &self.who {
            Who::Client { token, .. } => token.as_deref(),
            Who::User(_) | Who::Member => None,
        }
    }
}

/// Strips the `Bearer` scheme. Invalid UTF-8 is converted lossily and later rejected as an invalid token.
fn text(token: &[u8]) -> String {
    let token = String::from_utf8_lossy(token);
    token.strip_prefix("Bearer ").unwrap_or(&token).to_owned()
}

/// A watch create request after its permission check: the request, or the reason it was denied.
#[derive(Debug)]
pub(crate) struct JudgedWatch(Result<Create, Rejected>);

impl JudgedWatch {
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
#[must_use = "it may have ended when the answer is there"]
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
        let (token, certified) = match &caller.who {
            Who::Client { token, certified } => (token, certified),
            Who::User(name) => {
                return Ok(AuthInfo { username: name.clone(), revision: self.store().auth().revision() });
            }
            Who::Member => return Ok(AuthInfo::default()),
        };
        // While authentication is disabled, tokens are ignored, even invalid ones.
        if let Some(token) = token
            && self.store().is_auth_enabled()
        {
            let known = match self.auth().tokens() {
                TokenKind::Simple => self.user_of_token(caller, token).await,
                TokenKind::Jwt(jwt) => jwt.read(token, Duration::from_millis(wall_millis())),
                TokenKind::None => None,
            };
            return known.ok_or_else(|| {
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
    pub(crate) async fn by_name(&self, caller: &Caller) -> Caller {
        let who = match self.identify(caller).await {
            Ok(info) if !info.username.is_empty() => Who::User(info.username),
            _ => caller.who.clone(),
        };
        Caller { who, ..caller.clone() }
    }

    /// Looks up the user of a simple token. Simple tokens always use the current auth revision.
    async fn user_of_token(&self, caller: &Caller, token: &str) -> Option<AuthInfo> {
        let mut known = self.store().user_of_token(token);
        if known.is_none() && is_ahead(token, self.driver().gauges().applied()) {
            // Another member issued the token, in an entry that this member has not applied yet.
            self.read_barrier(caller).await.ok()?;
            known = self.store().user_of_token(token);
        }
        known.map(|username| AuthInfo { username, revision: self.store().auth().revision() })
    }

    /// Authorizes an action that does not go through Raft.
    ///
    /// # Errors
    /// Authentication failed or permission was denied.
    pub async fn permit(&self, caller: &Caller, action: Action<'_>) -> Result<Permit, Status> {
        if matches!(caller.who, Who::Member) || !self.store().is_auth_enabled() {
            return Ok(Permit { revision: 0 });
        }
        let info = self.identify(caller).await.map_err(rejected)?;
        let view = self.store().view();
        permit::check(&view, &info, action).map_err(|denial| rejected(self.on_denial(caller, &info, &denial)))?;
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
    pub async fn administrator(&self, caller: Caller) -> Result<Administrator, Status> {
        // As in etcd, there is no recheck if users or roles change in the meantime.
        let _permit = self.permit(&caller, Action::Administer).await?;
        Ok(Administrator(caller))
    }

    /// Checks permission for a watch on the range as the client sent it, before any later normalization.
    pub(crate) async fn judge_watch(&self, caller: &Caller, watch: Create) -> JudgedWatch {
        // A negative start revision is rejected later, for being compacted.
        if watch.start < 0 || !self.store().is_auth_enabled() {
            return JudgedWatch(Ok(watch));
        }
        let key = if watch.key.is_empty() { b"\0" } else { &watch.key[..] };
        let action = Action::Watch { key, range_end: &watch.range_end };
        let checked = match self.identify(caller).await {
            Ok(info) => {
                let checked = permit::check(&self.store().view(), &info, action);
                checked.map_err(|denial| self.on_denial(caller, &info, &denial))
            }
            Err(why) => Err(why),
        };
        JudgedWatch(checked.map(|()| watch))
    }

    /// Revalidates a permit once the response is ready.
    ///
    /// # Errors
    /// Users or roles have changed.
    pub fn recheck(&self, permit: &Permit) -> Result<(), Status> {
        if permit.revision != 0 && permit.revision != self.store().auth().revision() {
            self.counters().refusals.count(Rejected::AuthOldRevision);
            return Err(rejected(Rejected::AuthOldRevision));
        }
        Ok(())
    }

    fn on_denial(&self, caller: &Caller, info: &AuthInfo, denial: &Denial) -> Rejected {
        self.counters().refusals.on_denial(&info.username, caller.request, denial);
        denial.why
    }

    /// Counts and logs a permission failure of an entry that `caller` proposed and apply rejected. The missing
    /// permission is found by checking the entry again against the current users and roles.
    pub(crate) fn on_rejected(&self, caller: &Caller, payload: &Bytes, why: Rejected) {
        if !refusals::is_known(why) {
            return;
        }
        let request = entry::decode(payload.clone()).expect("it was applied");
        let info = AuthInfo { username: request.header.username, revision: request.header.auth_revision };
        let checked = permit::check(&self.store().view(), &info, Action::Apply(&request.command));
        // Users or roles may have changed since the entry was applied, so the check may now pass.
        let unclear = || (why == Rejected::PermissionDenied).then(|| why.into());
        if let Some(denial) = checked.err().filter(|denial| denial.why == why).or_else(unclear) {
            self.on_denial(caller, &info, &denial);
        }
    }
}

/// Whether `token` is a simple token whose entry has not been applied yet.
fn is_ahead(token: &str, applied: Index) -> bool {
    let place = token.split_once('.').and_then(|(_, place)| place.parse().ok());
    place.is_some_and(|place| applied <= Index(place))
}

fn rejected(why: Rejected) -> Status {
    status::status(status::rejected(why))
}
