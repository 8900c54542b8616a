//! Counts failed logins and denied requests by cause, and logs them with a rate limit.
//!
//! Invariant: a log line contains user names and keys, truncated and escaped, but never values, passwords or tokens.

use std::any::type_name;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use detcd_core::apply::permit::Denial;
use detcd_core::auth::Access;
use detcd_core::reply::Rejected;
use detcd_io::stats::add;
use detcd_io::stats::slow::excerpt;

use crate::log::repeats::Repeats;

/// The maximum number of distinct refusals logged per interval. Logins and requests are limited separately.
const TOLD_MAX: usize = 32;

/// The auth errors for which a request is refused, with their metric label values.
const CAUSES: [(Rejected, &str); 5] = [
    (Rejected::PermissionDenied, "permission denied"),
    (Rejected::UserEmpty, "no user"),
    (Rejected::InvalidAuthToken, "invalid token"),
    (Rejected::AuthOldRevision, "users or roles changed"),
    (Rejected::UserNotFound, "unknown user"),
];

/// The outcome of an Authenticate request.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Login {
    /// A token was issued.
    Done,
    UnknownUser,
    WrongPassword,
    /// The user has no password and can authenticate only with a certificate.
    NoPasswordUser,
    /// The user was deleted, or authentication was disabled, while the password was being verified.
    ChangedUser,
    AuthDisabled,
    /// This member cannot issue tokens.
    NoTokensHere,
    /// The password queue is full.
    TooMany,
    /// The client cancelled the request before its password was verified.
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

    /// The value used in the metric label and in the log.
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

/// A member's counters and log rate limiters for logins and refused requests.
#[derive(Debug)]
pub struct Refusals {
    logins: [AtomicU64; Login::ALL.len()],
    requests: [AtomicU64; CAUSES.len()],
    told_logins: Mutex<Repeats<(String, Login)>>,
    told_requests: Mutex<Repeats<Told>>,
}

/// The log fields of a denied request.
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
    /// Login counts by outcome.
    pub fn logins(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = Login::ALL.into_iter().zip(&self.logins);
        counts.map(|(login, count)| (login.name(), count.load(Ordering::Relaxed)))
    }

    /// Counts of refused requests by cause.
    pub fn requests(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CAUSES.into_iter().zip(&self.requests).map(|((_, cause), count)| (cause, count.load(Ordering::Relaxed)))
    }

    /// Counts a login attempt, and logs it if it failed.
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

    /// Records that `user` was denied a request; `request` is its type name. Only `PermissionDenied` is logged: the
    /// client sees the other errors and can fix them itself.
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

    /// Counts a request that was refused with an auth error.
    pub(crate) fn count(&self, why: Rejected) {
        if let Some(place) = CAUSES.iter().position(|(cause, _)| *cause == why) {
            add(&self.requests[place], 1);
        }
    }
}

/// Whether `why` is one of the auth errors that are counted.
pub(super) fn is_known(why: Rejected) -> bool {
    CAUSES.iter().any(|(cause, _)| *cause == why)
}

/// The type name of a request, from which [`method`] extracts the method name on demand.
pub(super) fn path<T>() -> &'static str {
    type_name::<T>()
}

/// The request's name as in etcd, such as `Put` or `AuthUserAdd`.
fn method(path: &'static str) -> &'static str {
    let name = path.rsplit("::").next().unwrap_or(path);
    // For a stream, use the message type.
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
