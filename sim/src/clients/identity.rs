//! As whom a client asks: as nobody, by the name in its certificate, or as a user who gets a token for a password.
//!
//! What etcd's own client does about tokens, a [`Link`](super::link::Link) does for all clients here: it asks for one when a member wants to know who it is or does not know the token,
//! and asks again when users or roles changed while its request was on its way.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use detcd_server::certificate::ClientCertificate;
use tonic::{Request, Status};

use crate::check::rights::OUTDATED;
use crate::check::rights::model::ROOT;

/// How a member says that it has to know who asks.
const NAMELESS: &str = "etcdserver: user name is empty";
/// How it says that it does not know the token.
const UNKNOWN_TOKEN: &str = "etcdserver: invalid auth token";
/// The pause before a request that was overtaken by a change is sent again.
pub(super) const AGAIN: Duration = Duration::from_millis(1);

/// Who a client is.
#[derive(Clone, Debug, Default)]
pub enum Identity {
    /// Nobody wants to know.
    #[default]
    Nobody,
    /// Whoever its certificate names.
    Certified(Arc<str>),
    /// A user with a password.
    User(Arc<Login>),
}

/// A user, and the token that its client has.
#[derive(Debug)]
pub struct Login {
    pub(super) user: String,
    passwords: Passwords,
    token: Mutex<Option<String>>,
}

/// All passwords that users were ever given, the newest last: which of them counts is not certain while changes get lost, or come late. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Passwords {
    known: Arc<Mutex<BTreeMap<String, Vec<String>>>>,
}

/// What to do about a refusal.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Remedy {
    /// Nothing helps.
    None,
    /// To ask again.
    Again,
    /// To get a new token before.
    Token,
}

impl Identity {
    /// The administrator, by certificate: whose streams no lost token ends.
    #[must_use]
    pub fn root() -> Self {
        Self::Certified(ROOT.into())
    }

    /// This user, who has no token yet.
    #[must_use]
    pub fn user(user: String, passwords: Passwords) -> Self {
        Self::User(Arc::new(Login { user, passwords, token: Mutex::new(None) }))
    }

    /// A request of this client.
    pub(super) fn sign<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        match self {
            Self::Nobody => {}
            Self::Certified(name) => {
                request.extensions_mut().insert(ClientCertificate { common_name: Arc::clone(name) });
            }
            Self::User(login) => {
                if let Some(token) = &*login.token() {
                    request.metadata_mut().insert("token", token.parse().expect("a token is text"));
                }
            }
        }
        request
    }

    /// What helps against a refusal.
    pub(super) fn remedy(&self, status: &Status) -> Remedy {
        match (self, status.message()) {
            // Authentication may have been switched on while the request was on its way.
            (Self::Certified(_) | Self::User(_), OUTDATED) | (Self::Certified(_), NAMELESS) => Remedy::Again,
            (Self::User(_), NAMELESS | UNKNOWN_TOKEN) => Remedy::Token,
            _ => Remedy::None,
        }
    }
}

impl Login {
    /// The passwords to try, the newest first.
    pub(super) fn passwords(&self) -> Vec<String> {
        self.passwords.lock().get(&self.user).map_or_else(Vec::new, |known| known.iter().rev().cloned().collect())
    }

    /// What it shows from now on.
    pub(super) fn keep(&self, token: Option<String>) {
        *self.token() = token;
    }

    /// The entry of the log that gave the token: the one behind the number at its end.
    pub(super) fn given_at(&self) -> Option<u64> {
        let token = self.token();
        token.as_ref().and_then(|token| token.rsplit_once('.')?.1.parse::<u64>().ok()).map(|before| before + 1)
    }

    fn token(&self) -> MutexGuard<'_, Option<String>> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Passwords {
    /// A user may have this one from now on.
    pub fn add(&self, user: &str, password: String) {
        self.lock().entry(user.to_owned()).or_default().push(password);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Vec<String>>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_password_is_tried_first() {
        let passwords = Passwords::default();
        let Identity::User(login) = Identity::user("u".to_owned(), passwords.clone()) else { unreachable!() };
        ["one", "two"].iter().for_each(|password| passwords.add("u", (*password).to_owned()));
        assert_eq!(login.passwords(), ["two", "one"]);
    }

    #[test]
    fn a_token_is_shown_once_there_is_one() {
        let user = Identity::user("u".to_owned(), Passwords::default());
        let Identity::User(login) = &user else { unreachable!() };
        assert!(user.sign(()).metadata().get("token").is_none());
        login.keep(Some("abc.7".to_owned()));
        assert_eq!(user.sign(()).metadata().get("token"), Some(&"abc.7".parse().unwrap()));
        assert_eq!(login.given_at(), Some(8));
        let remedy = |text: &str| user.remedy(&Status::unknown(text));
        assert_eq!([UNKNOWN_TOKEN, OUTDATED, "else"].map(remedy), [Remedy::Token, Remedy::Again, Remedy::None]);
    }
}
