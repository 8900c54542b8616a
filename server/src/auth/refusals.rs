//! Who did not get in, and who was not let do something: counted by cause, and told in the log without flooding it.
//!
//! Invariant: a line has names and keys, cut short and escaped, and neither values nor passwords nor tokens.

use std::any::type_name;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use detcd_core::apply::permit::Denial;
use detcd_core::auth::Access;
use detcd_core::reply::Rejected;
use detcd_io::stats::add;
use detcd_io::stats::slow::excerpt;

use crate::log::repeats::Repeats;

/// Different refusals that the log tells in a while: of logins, and of requests.
const TOLD_MAX: usize = 32;

/// Why requests are refused for want of a right, as the metric has it.
const CAUSES: [(Rejected, &str); 5] = [
    (Rejected::PermissionDenied, "permission denied"),
    (Rejected::UserEmpty, "no user"),
    (Rejected::InvalidAuthToken, "invalid token"),
    (Rejected::AuthOldRevision, "users or roles changed"),
    (Rejected::UserNotFound, "unknown user"),
];

/// What became of somebody who asked for a token.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Login {
    /// A token.
    Done,
    /// There is no such user.
    UnknownUser,
    /// It is another password.
    WrongPassword,
    /// The user gets in by a certificate alone.
    NoPasswordUser,
    /// The user was removed, or authentication switched off, while the password was looked at.
    ChangedUser,
    /// Authentication is off.
    AuthDisabled,
    /// This member gives no tokens.
    NoTokensHere,
    /// Too many passwords wait to be looked at.
    TooMany,
    /// The client left before its password was looked at.
    GivenUp,
}

impl Login {
    const ALL: [Self; 9] = [
        Self::Done,
        Self::UnknownUser,
        Self::WrongPassword,
        Self::NoPasswordUser,
        Self::ChangedUser,
        Self::AuthDisabled,
        Self::NoTokensHere,
        Self::TooMany,
        Self::GivenUp,
    ];

    /// As the metric and the log have it.
    const fn name(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::UnknownUser => "unknown user",
            Self::WrongPassword => "wrong password",
            Self::NoPasswordUser => "user without a password",
            Self::ChangedUser => "user changed meanwhile",
            Self::AuthDisabled => "authentication is off",
            Self::NoTokensHere => "no tokens here",
            Self::TooMany => "too many at once",
            Self::GivenUp => "given up while waiting",
        }
    }
}

/// The refusals of one member.
#[derive(Debug)]
pub struct Refusals {
    logins: [AtomicU64; Login::ALL.len()],
    requests: [AtomicU64; CAUSES.len()],
    told_logins: Mutex<Repeats<(String, Login)>>,
    told_requests: Mutex<Repeats<Told>>,
}

/// A refused request, as the log has it.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Told {
    user: String,
    method: &'static str,
    access: &'static str,
    key: String,
    range_end: String,
}

impl Default for Refusals {
    fn default() -> Self {
        Self {
            logins: Default::default(),
            requests: Default::default(),
            told_logins: Mutex::new(Repeats::new(TOLD_MAX)),
            told_requests: Mutex::new(Repeats::new(TOLD_MAX)),
        }
    }
}

impl Refusals {
    /// Logins by what became of them.
    pub fn logins(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = Login::ALL.into_iter().zip(&self.logins);
        counts.map(|(login, count)| (login.name(), count.load(Ordering::Relaxed)))
    }

    /// Refused requests by their causes.
    pub fn requests(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CAUSES.into_iter().zip(&self.requests).map(|((_, cause), count)| (cause, count.load(Ordering::Relaxed)))
    }

    /// Somebody has asked for a token.
    pub(crate) fn on_login(&self, user: &str, login: Login) {
        add(&self.logins[login as usize], 1);
        if login == Login::Done {
            return;
        }
        let user = excerpt(user.as_bytes());
        if self.told_logins.lock().expect("a panic ends the process").may_tell((user.clone(), login)) {
            tracing::warn!(user, cause = login.name(), "login refused");
        }
    }

    /// `user` was refused the `request`, which is the path of its type. Only a lack of permission is told: everything else is for the client to mend, which learns it.
    pub(crate) fn on_denial(&self, user: &str, request: &'static str, denial: &Denial) {
        self.count(denial.why);
        if denial.why != Rejected::PermissionDenied {
            return;
        }
        let (access, key, range_end) = match &denial.keys {
            None => ("administer", String::new(), String::new()),
            Some(keys) => {
                let access = match keys.access {
                    Access::Read => "read",
                    Access::Write => "write",
                };
                (access, excerpt(&keys.key), excerpt(&keys.range_end))
            }
        };
        let told = Told { user: excerpt(user.as_bytes()), method: method(request), access, key, range_end };
        if self.told_requests.lock().expect("a panic ends the process").may_tell(told.clone()) {
            let Told { user, method, access, key, range_end } = told;
            tracing::warn!(user, method, access, key, range_end, "permission denied");
        }
    }

    /// A request was refused for want of a right.
    pub(crate) fn count(&self, why: Rejected) {
        if let Some(place) = CAUSES.iter().position(|(cause, _)| *cause == why) {
            add(&self.requests[place], 1);
        }
    }
}

/// Whether a request may have been refused for this because somebody lacks a right.
pub(super) fn is_known(why: Rejected) -> bool {
    CAUSES.iter().any(|(cause, _)| *cause == why)
}

/// The path of a request's type, from which [`method`] reads its name when somebody wants to know.
pub(super) fn path<T>() -> &'static str {
    type_name::<T>()
}

/// What is asked for, as etcd calls the request: `Put`, `AuthUserAdd`.
fn method(path: &'static str) -> &'static str {
    let name = path.rsplit("::").next().unwrap_or(path);
    // Of streams, the type of a message is told.
    let name = name.trim_end_matches('>');
    name.strip_suffix("Request").unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use detcd_proto::etcdserverpb as pb;
    use tonic::Streaming;

    use super::*;

    #[test]
    fn methods_are_called_as_their_requests() {
        assert_eq!(method(path::<pb::PutRequest>()), "Put");
        assert_eq!(method(path::<Streaming<pb::WatchRequest>>()), "Watch");
    }

    #[test]
    fn every_login_has_its_place() {
        for (place, login) in Login::ALL.into_iter().enumerate() {
            assert_eq!(login as usize, place);
        }
    }
}
