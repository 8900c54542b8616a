//! Who asks, and whether they may: what every way to the log, to keys and to watchers demands of a request.
//!
//! A [`Caller`] is made in one place, from a request's metadata, and cannot be left out: nothing is proposed, read or watched without one. What may be done is decided by
//! [`permit::check`] alone, for writes once more when they are applied. Invariant: a read that somebody was permitted is answered only if users and roles are still the same.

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

/// Where clients and gateways put their token.
const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];

/// Who asks, as far as the request tells.
#[derive(Clone, Debug)]
#[must_use = "whoever asks must be checked"]
pub struct Caller {
    who: Who,
    /// The type of the request, for those who are told of refusals.
    request: &'static str,
    /// Whether the request may wait while the member has too many.
    pub(crate) when_full: WhenFull,
    /// Of the request, if it came by a socket.
    pub(crate) timeline: Option<Timeline>,
}

#[derive(Clone, Debug)]
enum Who {
    /// Whoever sent the request, by what came with it.
    Client {
        /// What they got for a password.
        token: Option<String>,
        /// The name in their certificate.
        certified: Option<Arc<str>>,
    },
    /// A user whose token was looked at when a long request began.
    User(String),
    /// This member itself, or another one that has checked its client.
    Member,
}

impl Caller {
    /// What a member does by itself, or for another member.
    pub const MEMBER: Self = Self { who: Who::Member, request: "", when_full: WhenFull::Wait, timeline: None };

    /// Whoever sent this request. A token counts more than a certificate, also a wrong one.
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        let headers = request.metadata().as_ref();
        let token = TOKEN_KEYS.into_iter().find_map(|key| header::find(headers, key));
        let certificate = request.extensions().get::<ClientCertificate>();
        // A gateway shows its own.
        let certificate = certificate.filter(|_| header::find(headers, "grpcgateway-accept").is_none());
        let certified = certificate.map(|certificate| Arc::clone(&certificate.common_name));
        let who = Who::Client { token: token.map(|token| text(token.as_bytes())), certified };
        let when_full = request.extensions().get::<BusyConnection>().map_or(WhenFull::Wait, |_| WhenFull::Refuse);
        Self { who, request: refusals::path::<T>(), when_full, timeline: request.extensions().get().cloned() }
    }

    /// Whoever sent this token, if any, with a `T`.
    pub fn with_token<T>(token: Option<&[u8]>) -> Self {
        let who = Who::Client { token: token.map(text), certified: None };
        Self { who, request: refusals::path::<T>(), when_full: WhenFull::Wait, timeline: None }
    }

    /// The request is in this phase from now on.
    pub(crate) fn enter(&self, phase: Phase) {
        if let Some(timeline) = &self.timeline {
            timeline.enter(phase, Instant::now());
        }
    }

    /// The token, for another member that has to check it, too.
    #[must_use]
    pub fn token(&self) -> Option<&str> {
        match &self.who {
            Who::Client { token, .. } => token.as_deref(),
            Who::User(_) | Who::Member => None,
        }
    }
}

/// A token without its scheme. What is no text is no token either, and refused as such.
fn text(token: &[u8]) -> String {
    let token = String::from_utf8_lossy(token);
    token.strip_prefix("Bearer ").unwrap_or(&token).to_owned()
}

/// A watcher that was asked for, and why it is refused if its client may not have it.
#[derive(Debug)]
pub(crate) struct JudgedWatch(Result<Create, Rejected>);

impl JudgedWatch {
    /// The watcher.
    pub(crate) fn into_inner(self) -> Result<Create, Rejected> {
        self.0
    }
}

/// Somebody who may do everything: an administrator, or this member itself.
#[derive(Debug)]
pub struct Administrator(Caller);

impl Administrator {
    /// What a member does by itself, or for another member.
    pub const MEMBER: Self = Self(Caller::MEMBER);

    /// Who it is.
    pub const fn caller(&self) -> &Caller {
        &self.0
    }
}

/// The right to a read: it ends when users or roles change.
#[derive(Debug)]
#[must_use = "it may have ended when the answer is there"]
pub struct Permit {
    /// The revision of users and roles; zero if they do not matter.
    revision: u64,
}

impl<B: Backend> ServerContext<B> {
    /// The name under which a request goes into the log.
    ///
    /// # Errors
    /// An invalid token.
    pub(crate) async fn identify(&self, caller: &Caller) -> Result<AuthInfo, Rejected> {
        let (token, certified) = match &caller.who {
            Who::Client { token, certified } => (token, certified),
            Who::User(name) => {
                return Ok(AuthInfo { username: name.clone(), revision: self.store().auth().revision() });
            }
            Who::Member => return Ok(AuthInfo::default()),
        };
        // As long as authentication is off, nobody looks at tokens, however wrong they are.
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
        // A certificate names its owner even then: the log has the name, and may be applied after the switch.
        Ok(certified.as_ref().map_or_else(AuthInfo::default, |name| AuthInfo {
            username: name.to_string(),
            revision: self.store().auth().revision(),
        }))
    }

    /// The same caller for a request that may wait for hours, longer than its token lives. What the user may do is asked each time all the same.
    pub(crate) async fn by_name(&self, caller: &Caller) -> Caller {
        let who = match self.identify(caller).await {
            Ok(info) if !info.username.is_empty() => Who::User(info.username),
            _ => caller.who.clone(),
        };
        Caller { who, ..caller.clone() }
    }

    /// Whose simple token this is. It holds for users and roles as they are now.
    async fn user_of_token(&self, caller: &Caller, token: &str) -> Option<AuthInfo> {
        let mut known = self.store().user_of_token(token);
        if known.is_none() && is_ahead(token, self.driver().gauges().applied()) {
            // Another member gave it, in an entry that is on its way here.
            self.read_barrier(caller).await.ok()?;
            known = self.store().user_of_token(token);
        }
        known.map(|username| AuthInfo { username, revision: self.store().auth().revision() })
    }

    /// Asks whether somebody may do something that does not go through the log.
    ///
    /// # Errors
    /// Why not.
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

    /// Asks whether somebody may do what only administrators may.
    ///
    /// # Errors
    /// Why not.
    pub async fn administrator(&self, caller: Caller) -> Result<Administrator, Status> {
        // As in etcd, it is no matter if users or roles change meanwhile.
        let _permit = self.permit(&caller, Action::Administer).await?;
        Ok(Administrator(caller))
    }

    /// Judges a watcher by what its client wrote: what is only set right later must not be judged as if it were right.
    pub(crate) async fn judge_watch(&self, caller: &Caller, watch: Create) -> JudgedWatch {
        // One that begins before all history is refused for that.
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

    /// Asks once more, when the answer is there.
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

    /// The entry that `caller` proposed was applied, and rejected. If a right was missing, that is counted and told; which one follows from the entry once more, by users and roles as they are now.
    pub(crate) fn on_rejected(&self, caller: &Caller, payload: &Bytes, why: Rejected) {
        if !refusals::is_known(why) {
            return;
        }
        let request = entry::decode(payload.clone()).expect("it was applied");
        let info = AuthInfo { username: request.header.username, revision: request.header.auth_revision };
        let checked = permit::check(&self.store().view(), &info, Action::Apply(&request.command));
        // They may have changed.
        let unclear = || (why == Rejected::PermissionDenied).then(|| why.into());
        if let Some(denial) = checked.err().filter(|denial| denial.why == why).or_else(unclear) {
            self.on_denial(caller, &info, &denial);
        }
    }
}

/// Whether the entry of a simple token is not applied yet, if this is one.
fn is_ahead(token: &str, applied: Index) -> bool {
    let place = token.split_once('.').and_then(|(_, place)| place.parse().ok());
    place.is_some_and(|place| applied <= Index(place))
}

fn rejected(why: Rejected) -> Status {
    status::status(status::rejected(why))
}
