//! Authentication and authorization of client requests.
//!
//! Every proposal, read and watch requires a [`Caller`], which is built from request metadata in one place.
//! [`permit::check`] alone makes authorization decisions; writes are checked again when they are applied.
//!
//! Invariants:
//! - An authorized read is answered only if the auth revision has not changed since the check, or if the read passes
//!   the check again.
//! - An administrator's proposal is authorized against every change to users and roles that was acknowledged before the
//!   request. Apply cannot ensure that: it does not check compactions, alarms or membership changes, and it accepts an
//!   administrator whose password has changed.

use std::time::Duration;

use bytes::Bytes;
use detcd_common::status;
use detcd_config::auth::TokenKind;
use detcd_config::jwt::{self, Claims, Jwt};
use detcd_core::apply::permit::{self, Action, Denial};
use detcd_core::auth::{AuthInfo, ROOT};
use detcd_core::ids::Index;
use detcd_core::mvcc::View as _;
use detcd_core::reply::Rejected;
use detcd_core::watch::Create;
use detcd_io::clock::wall_millis;
use detcd_io::codec::entry;
use detcd_io::mutants::mutated;
use detcd_io::store::backend::Backend;
use tonic::Status;

use crate::audit::{Call, Change, Outcome, Record};
use crate::context::ServerContext;
use crate::read_index::{read_barrier, try_read_barrier};
use crate::request::caller::{Administrator, Caller, CheckedWatch, Principal};
use crate::stats::refusals;

/// Each further attempt needs another change to users or roles within microseconds.
const CHECK_ATTEMPTS_MAX: u32 = 8;

/// The outcome of a permission check for an authenticated caller.
struct Checked {
    info: AuthInfo,
    /// The revision of the users and roles that decided.
    auth_revision: u64,
    result: Result<(), Denial>,
}

/// Authorization for a read. It is invalidated when users or roles change.
#[derive(Debug)]
#[must_use = "the permit must be rechecked before responding"]
pub struct Permit {
    /// The auth revision at the time of the check; zero if no recheck is needed.
    revision: u64,
}

impl Permit {
    pub(crate) const fn needs_recheck(&self) -> bool {
        self.revision != 0
    }
}

/// Authenticates callers and authorizes their requests.
pub struct Authorizer<'a, B> {
    member: &'a ServerContext<B>,
}

impl<'a, B: Backend> Authorizer<'a, B> {
    #[must_use]
    pub const fn new(member: &'a ServerContext<B>) -> Self {
        Self { member }
    }

    /// Authenticates the caller. Returns the user and auth revision that go into the Raft entry's header.
    ///
    /// # Errors
    /// The token is invalid, or its user's password has changed.
    pub(crate) async fn identify(&self, caller: &Caller) -> Result<AuthInfo, Rejected> {
        let (token, certified) = match &caller.principal {
            Principal::Client { token, common_name } => (token, common_name),
            Principal::User { name, credential } => return self.identify_again(name, credential.as_deref()),
            Principal::Member => return Ok(AuthInfo::default()),
        };
        // While authentication is disabled, tokens are ignored, even invalid ones.
        if let Some(token) = token
            && self.member.store().is_auth_enabled()
        {
            let info = match self.member.auth().tokens() {
                TokenKind::Simple => self.resolve_simple_token(caller, token).await.ok_or(Rejected::InvalidAuthToken),
                TokenKind::Jwt(jwt) => self.resolve_jwt(jwt, token),
                TokenKind::None => Err(Rejected::InvalidAuthToken),
            };
            return info.inspect_err(|reason| self.member.counters().refusals.count(*reason));
        }
        // The certificate's name is used even with authentication disabled: the entry may be applied after it is
        // enabled.
        Ok(certified.as_ref().map_or_else(AuthInfo::default, |name| AuthInfo {
            username: name.to_string(),
            revision: self.member.store().auth().revision(),
        }))
    }

    /// A new password ends what the old one has started, as it ends the user's tokens.
    fn identify_again(&self, name: &str, credential: Option<&str>) -> Result<AuthInfo, Rejected> {
        let store = self.member.store();
        let is_auth_enabled = store.is_auth_enabled();
        let auth = store.auth();
        let is_outdated = |earlier| auth.user(name).is_none_or(|user| jwt::credential(user) != earlier);
        if is_auth_enabled && credential.is_some_and(is_outdated) {
            return Err(Rejected::InvalidAuthToken);
        }
        Ok(AuthInfo { username: name.to_owned(), revision: auth.revision() })
    }

    /// Resolves the caller's token to a user name, for a request that may outlive the token. The password and the
    /// permissions are still checked on every use.
    pub(crate) async fn resolve_user(&self, caller: &Caller) -> Caller {
        // A JWT of an earlier auth revision gives no access to keys, and must not gain it here.
        let is_current = |info: &AuthInfo| self.member.store().auth().revision() <= info.revision;
        let principal = match self.identify(caller).await {
            Ok(info) if !info.username.is_empty() && is_current(&info) => {
                let has_token = caller.token().is_some();
                let credential =
                    self.member.store().auth().user(&info.username).filter(|_| has_token).map(jwt::credential);
                Principal::User { name: info.username, credential }
            }
            _ => caller.principal.clone(),
        };
        // The cleanup of a lock outlives its request's deadline.
        Caller { principal, sheddable: None, ..caller.clone() }
    }

    /// Looks up the user of a simple token. Simple tokens always use the current auth revision.
    async fn resolve_simple_token(&self, caller: &Caller, token: &str) -> Option<AuthInfo> {
        let mut user = self.member.store().user_for_token(token);
        if user.is_none() && is_token_unapplied(token, self.member.driver().state().applied()) {
            // Another member issued the token, in an entry that this member has not applied yet.
            read_barrier(self.member, caller).await.ok()?;
            user = self.member.store().user_for_token(token);
        }
        user.map(|username| AuthInfo { username, revision: self.member.store().auth().revision() })
    }

    /// Verifies a JWT, and rejects it if its user's password has changed since it was issued. The error is the one that
    /// etcd returns when such a token is used on a key. Clients log in again after it.
    fn resolve_jwt(&self, jwt: &Jwt, token: &str) -> Result<AuthInfo, Rejected> {
        let now = Duration::from_millis(wall_millis());
        let Claims { info, credential } = jwt.verify(token, now).ok_or(Rejected::InvalidAuthToken)?;
        let store = self.member.store();
        let auth = store.auth();
        if auth.revision() <= info.revision {
            return Ok(info);
        }
        let user = auth.user(&info.username);
        let is_valid = match credential {
            Some(credential) => user.is_some_and(|user| jwt::credential(user) == credential),
            // Only this member's memory can vouch for a token of another issuer, and a restart erases that. So it is
            // required only of administrators. The old token of any other user already gives no access to keys.
            None if user.is_some_and(|user| user.has_role(ROOT)) => {
                store.password_unchanged_since(&info.username) <= info.revision
            }
            None => user.is_some(),
        };
        if is_valid { Ok(info) } else { Err(Rejected::AuthOldRevision) }
    }

    /// Authorizes an action that does not go through Raft.
    ///
    /// # Errors
    /// Authentication failed or permission was denied.
    pub async fn permit(&self, caller: &Caller, action: Action<'_>) -> Result<Permit, Status> {
        if matches!(caller.principal, Principal::Member) || !self.member.store().is_auth_enabled() {
            return Ok(Permit { revision: 0 });
        }
        let Checked { info, auth_revision, result } = self.check(caller, action).await.map_err(rejection_status)?;
        if let Err(denial) = result {
            let status = rejection_status(self.on_denial(caller, &info, &denial));
            if let (Some(log), Action::Administer) = (self.member.audit_log().get(), action) {
                let call = Box::new((info.username, Call::new(refusals::method_name(caller.request_type), None)));
                log.begin(caller, Change::Call(call)).finish(Outcome::Failed(status.message()));
            }
            return Err(status);
        }
        let revision = match action {
            Action::Range(_) | Action::ReadTxn(_) => info.revision,
            _ => auth_revision,
        };
        Ok(Permit { revision })
    }

    /// Like [`Self::permit`], but does not log a denial.
    pub(crate) async fn is_permitted(&self, caller: &Caller, action: Action<'_>) -> bool {
        !self.member.store().is_auth_enabled()
            || self.check(caller, action).await.is_ok_and(|checked| checked.result.is_ok())
    }

    /// Authenticates the caller, and then checks its permission. Apply runs on another thread, and can change users or
    /// roles between the two steps. The identity would then be rejected as outdated, so both steps are repeated.
    async fn check(&self, caller: &Caller, action: Action<'_>) -> Result<Checked, Rejected> {
        let mut attempts_left = CHECK_ATTEMPTS_MAX;
        loop {
            attempts_left -= 1;
            let revision_before = self.member.store().auth().revision();
            let info = self.identify(caller).await?;
            let view = self.member.store().view();
            let auth_revision = view.auth().revision();
            if auth_revision == revision_before || attempts_left == 0 {
                let result = permit::check(&view, &info, action);
                return Ok(Checked { info, auth_revision, result });
            }
        }
    }

    /// With authentication on, waits until this member has applied every acknowledged change to users and roles. That
    /// suffices for a call that apply checks again.
    ///
    /// # Errors
    /// There was no quorum within the request timeout.
    pub(crate) async fn catch_up(&self, caller: &Caller) -> Result<(), Status> {
        if self.member.store().is_auth_enabled() && needs_catch_up(caller) {
            read_barrier(self.member, caller).await?;
        }
        Ok(())
    }

    /// Like [`Self::catch_up`], but only if the caller has an administrator's token. For a lease revocation, in which
    /// apply rejects an outdated identity unless it is an administrator's.
    pub(crate) async fn catch_up_for_admin_token(&self, caller: &Caller) -> Result<(), Status> {
        if caller.token().is_some() && self.is_permitted(caller, Action::Administer).await {
            self.catch_up(caller).await?;
        }
        Ok(())
    }

    /// Requires admin permission, for a call that proposes a change. The member catches up even if authentication is
    /// off, because it may not have applied the entry that turns it on.
    ///
    /// # Errors
    /// There was no quorum, authentication failed or permission was denied.
    pub async fn require_admin(&self, caller: Caller) -> Result<Administrator, Status> {
        if needs_catch_up(&caller) {
            read_barrier(self.member, &caller).await?;
        }
        self.require_admin_as_applied(caller).await
    }

    /// The first check of a membership change. Without authentication it needs no quorum, so that a change which
    /// endangers the quorum is refused at once, as in etcd. [`Self::require_admin`] follows before the proposal.
    ///
    /// # Errors
    /// There was no quorum, authentication failed or permission was denied.
    pub async fn precheck_admin(&self, caller: Caller) -> Result<Administrator, Status> {
        self.catch_up(&caller).await?;
        self.require_admin_as_applied(caller).await
    }

    /// Requires admin permission, for a call that this member serves on its own. Such calls are needed most when there
    /// is no quorum. If the member cannot catch up quickly, it therefore uses the permissions that it has applied.
    /// Without authentication it does not wait at all, as in etcd.
    ///
    /// # Errors
    /// Authentication failed or permission was denied.
    pub async fn require_local_admin(&self, caller: Caller) -> Result<Administrator, Status> {
        let has_leader = self.member.driver().state().leader().is_some();
        if self.member.store().is_auth_enabled() && needs_catch_up(&caller) && has_leader {
            try_read_barrier(self.member, self.member.limits().election_timeout() / 2).await;
        }
        self.require_admin_as_applied(caller).await
    }

    /// Requires admin permission by the users and roles that this member has applied so far.
    pub(crate) async fn require_admin_as_applied(&self, caller: Caller) -> Result<Administrator, Status> {
        // As in etcd, there is no recheck if users or roles change in the meantime.
        let _permit = self.permit(&caller, Action::Administer).await?;
        Ok(Administrator(caller))
    }

    /// Starts the audit record of an administrator's call.
    pub(crate) async fn audit(&self, admin: &'a Administrator, call: Call) -> Record<'a> {
        let Some(log) = self.member.audit_log().get() else { return Record::default() };
        let user = self.identify(admin.caller()).await.unwrap_or_default().username;
        log.begin(admin.caller(), Change::Call(Box::new((user, call))))
    }

    /// Checks permission for a watch on the range as the client sent it, before any later normalization.
    pub(crate) async fn check_watch_permission(&self, caller: &Caller, watch: Create) -> CheckedWatch {
        // A negative start revision is rejected later, for being compacted.
        if watch.start < 0 || !self.member.store().is_auth_enabled() {
            return CheckedWatch(Ok(watch));
        }
        let key = if watch.key.is_empty() { b"\0" } else { &watch.key[..] };
        let action = Action::Watch { key, range_end: &watch.range_end };
        let result = match self.check(caller, action).await {
            Ok(Checked { info, result, .. }) => result.map_err(|denial| self.on_denial(caller, &info, &denial)),
            Err(reason) => Err(reason),
        };
        CheckedWatch(result.map(|()| watch))
    }

    /// Revalidates a permit once the response is ready.
    ///
    /// # Errors
    /// Users or roles have changed.
    pub fn recheck(&self, permit: &Permit) -> Result<(), Status> {
        if permit.needs_recheck() && permit.revision != self.member.store().auth().revision() {
            self.member.counters().refusals.count(Rejected::AuthOldRevision);
            return Err(rejection_status(Rejected::AuthOldRevision));
        }
        Ok(())
    }

    /// Like [`Self::recheck`], but accepts a read that the current users and roles still allow. A large read takes
    /// turns with others, so it meets unrelated changes far more often than on etcd.
    pub(crate) async fn recheck_read(&self, permit: &Permit, caller: &Caller, read: Action<'_>) -> Result<(), Status> {
        let is_outdated = permit.needs_recheck() && permit.revision != self.member.store().auth().revision();
        if is_outdated && self.is_permitted(caller, read).await {
            return Ok(());
        }
        self.recheck(permit)
    }

    fn on_denial(&self, caller: &Caller, info: &AuthInfo, denial: &Denial) -> Rejected {
        self.member.counters().refusals.on_denial(&info.username, caller.request_type, denial);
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
        let result = permit::check(&self.member.store().view(), &info, Action::Apply(&request.command));
        // Users or roles may have changed since the entry was applied, so the check may now pass.
        let fallback = || (reason == Rejected::PermissionDenied).then(|| reason.into());
        if let Some(denial) = result.err().filter(|denial| denial.reason == reason).or_else(fallback) {
            self.on_denial(caller, &info, &denial);
        }
    }
}

fn needs_catch_up(caller: &Caller) -> bool {
    if mutated!(AdminWithoutBarrier) {
        return false;
    }
    !matches!(caller.principal, Principal::Member)
}

/// Whether `token` is a simple token whose entry has not been applied yet.
fn is_token_unapplied(token: &str, applied: Index) -> bool {
    let index = token.split_once('.').and_then(|(_, index)| index.parse().ok());
    index.is_some_and(|index| applied <= Index(index))
}

fn rejection_status(reason: Rejected) -> Status {
    status::status(status::rejected(reason))
}
