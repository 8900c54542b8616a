//! Client identities: anonymous, a certificate's common name, or a user who logs in with a password to get a token.
//!
//! A [`Link`](super::link::Link) handles tokens as etcd's client does. It logs in when a member requires a user name or
//! rejects the token, and retries when users or roles changed while the request was in flight.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use detcd_services::request::certificate::ClientCertificate;
use tonic::{Request, Status};

use crate::record::auth::AUTH_OLD_REVISION;
use crate::scenario::users::ROOT;

/// The error for a request that carries no user.
const USER_EMPTY: &str = "etcdserver: user name is empty";
/// The error for a token that the member does not know.
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";
/// The delay before retrying a request that raced with an auth change.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(1);

/// How a client authenticates.
#[derive(Clone, Debug, Default)]
pub enum Identity {
    /// No credentials.
    #[default]
    Anonymous,
    /// The common name of a client certificate.
    Certificate(Arc<str>),
    /// A user with a password.
    User(Arc<Login>),
}

/// A user and its client's current token.
#[derive(Debug)]
pub struct Login {
    pub(super) user: String,
    passwords: Passwords,
    token: Mutex<Option<String>>,
}

/// Every password ever assigned to each user, newest last. The current one is uncertain while changes can be lost or
/// delayed. Clones share state.
#[derive(Clone, Debug, Default)]
pub struct Passwords {
    by_user: Arc<Mutex<BTreeMap<String, Vec<String>>>>,
}

/// How to recover from an auth error.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Recovery {
    /// Not recoverable.
    None,
    /// Retry the request.
    Retry,
    /// Get a new token, then retry.
    Reauthenticate,
}

impl Identity {
    /// Root, authenticated by certificate so that a lost token cannot end its streams.
    #[must_use]
    pub fn root() -> Self {
        Self::Certificate(ROOT.into())
    }

    /// A user that has no token yet.
    #[must_use]
    pub fn user(user: String, passwords: Passwords) -> Self {
        Self::User(Arc::new(Login { user, passwords, token: Mutex::new(None) }))
    }

    /// Wraps `message` in a request that carries this client's credentials.
    pub(super) fn with_credentials<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        match self {
            Self::Anonymous => {}
            Self::Certificate(name) => {
                request.extensions_mut().insert(ClientCertificate { common_name: Arc::clone(name) });
            }
            Self::User(login) => {
                if let Some(token) = &*login.token() {
                    request.metadata_mut().insert("token", token.parse().expect("a token is valid metadata"));
                }
            }
        }
        request
    }

    /// How to recover from this error.
    pub(super) fn recovery(&self, status: &Status) -> Recovery {
        match (self, status.message()) {
            // Auth may have been enabled while the request was in flight.
            (Self::Certificate(_) | Self::User(_), AUTH_OLD_REVISION) | (Self::Certificate(_), USER_EMPTY) => {
                Recovery::Retry
            }
            (Self::User(_), USER_EMPTY | INVALID_TOKEN) => Recovery::Reauthenticate,
            _ => Recovery::None,
        }
    }
}

impl Login {
    /// The passwords to try, newest first.
    pub(super) fn passwords(&self) -> Vec<String> {
        self.passwords
            .lock()
            .get(&self.user)
            .map_or_else(Vec::new, |passwords| passwords.iter().rev().cloned().collect())
    }

    /// Sets the token to send with later requests.
    pub(super) fn set_token(&self, token: Option<String>) {
        *self.token() = token;
    }

    /// The index of the Raft log entry that issued the token: the token's numeric suffix plus one.
    pub(super) fn token_index(&self) -> Option<u64> {
        let token = self.token();
        token.as_ref().and_then(|token| token.rsplit_once('.')?.1.parse::<u64>().ok()).map(|suffix| suffix + 1)
    }

    fn token(&self) -> MutexGuard<'_, Option<String>> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Passwords {
    /// Records a password that the user may have from now on.
    pub fn add(&self, user: &str, password: String) {
        self.lock().entry(user.to_owned()).or_default().push(password);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Vec<String>>> {
        self.by_user.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_password_is_tried_first() {
        let passwords = Passwords::default();
        let Identity::User(login) = Identity::user("u".to_owned(), passwords.clone()) else { unreachable!() };
        ["one", "two"].iter().for_each(|password| passwords.add("u", (*password).to_owned()));
        assert_eq!(login.passwords(), ["two", "one"]);
    }

    #[test]
    fn token_is_sent_after_login() {
        let user = Identity::user("u".to_owned(), Passwords::default());
        let Identity::User(login) = &user else { unreachable!() };
        assert!(user.with_credentials(()).metadata().get("token").is_none());
        login.set_token(Some("abc.7".to_owned()));
        assert_eq!(user.with_credentials(()).metadata().get("token"), Some(&"abc.7".parse().unwrap()));
        assert_eq!(login.token_index(), Some(8));
        let recovery = |text: &str| user.recovery(&Status::unknown(text));
        assert_eq!(
            [INVALID_TOKEN, AUTH_OLD_REVISION, "else"].map(recovery),
            [Recovery::Reauthenticate, Recovery::Retry, Recovery::None]
        );
    }
}
