//! Counts failed logins and denied requests by cause, and logs them with a rate limit.
//!
//! Invariant: a log line contains user names and keys, truncated and escaped, but never values, passwords or tokens.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use detcd_common::log::repeats::LogLimiter;
use detcd_core::apply::permit::Denial;
use detcd_core::auth::Access;
use detcd_core::reply::Rejected;
use detcd_io::stats::add;
use detcd_io::stats::slow::excerpt;

/// The maximum number of distinct refusals logged per interval. Logins and requests are limited separately.
const LOGGED_MAX: usize = 32;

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
pub enum LoginOutcome {
    /// A token was issued.
    Succeeded,
    UnknownUser,
    WrongPassword,
    /// The user has no password and can authenticate only with a certificate.
    NoPasswordUser,
    /// The user was deleted, or authentication was disabled, while the password was being verified.
    UserChanged,
    AuthDisabled,
    /// This member cannot issue tokens.
    CannotIssueTokens,
    /// The password queue is full.
    QueueFull,
    /// The client cancelled the request before its password was verified.
    Cancelled,
}

impl LoginOutcome {
    const ALL: [Self; 9] = [
        Self::Succeeded,
        Self::UnknownUser,
        Self::WrongPassword,
        Self::NoPasswordUser,
        Self::UserChanged,
        Self::AuthDisabled,
        Self::CannotIssueTokens,
        Self::QueueFull,
        Self::Cancelled,
    ];

    /// The value used in the metric label and in the log.
    const fn name(self) -> &'static str {
        match self {
            Self::Succeeded => "done",
            Self::UnknownUser => "unknown user",
            Self::WrongPassword => "wrong password",
            Self::NoPasswordUser => "user without a password",
            Self::UserChanged => "user changed meanwhile",
            Self::AuthDisabled => "authentication is off",
            Self::CannotIssueTokens => "no tokens here",
            Self::QueueFull => "too many at once",
            Self::Cancelled => "given up while waiting",
        }
    }
}

/// A member's counters and log rate limiters for logins and refused requests.
#[derive(Debug)]
pub struct Refusals {
    logins: [AtomicU64; LoginOutcome::ALL.len()],
    requests: [AtomicU64; CAUSES.len()],
    logged_logins: Mutex<LogLimiter<(String, LoginOutcome)>>,
    logged_denials: Mutex<LogLimiter<DenialRecord>>,
}

/// The log fields of a denied request.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct DenialRecord {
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
            logged_logins: Mutex::new(LogLimiter::new(LOGGED_MAX)),
            logged_denials: Mutex::new(LogLimiter::new(LOGGED_MAX)),
        }
    }
}

impl Refusals {
    /// Login counts by outcome.
    pub fn logins(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = LoginOutcome::ALL.into_iter().zip(&self.logins);
        counts.map(|(outcome, count)| (outcome.name(), count.load(Ordering::Relaxed)))
    }

    /// Counts of refused requests by cause.
    pub fn requests(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CAUSES.into_iter().zip(&self.requests).map(|((_, cause), count)| (cause, count.load(Ordering::Relaxed)))
    }

    /// Counts a login attempt, and logs it if it failed.
    pub(crate) fn on_login(&self, user: &str, outcome: LoginOutcome) {
        add(&self.logins[outcome as usize], 1);
        if outcome == LoginOutcome::Succeeded {
            return;
        }
        let user = excerpt(user.as_bytes());
        if self.logged_logins.lock().expect("a panic aborts the process").should_log((user.clone(), outcome)) {
            tracing::warn!(user, cause = outcome.name(), "login refused");
        }
    }

    /// Records that `user` was denied a request; `request_type` is its type name. Only `PermissionDenied` is logged:
    /// the client sees the other errors and can fix them itself.
    pub(crate) fn on_denial(&self, user: &str, request_type: &'static str, denial: &Denial) {
        self.count(denial.reason);
        if denial.reason != Rejected::PermissionDenied {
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
        let record =
            DenialRecord { user: excerpt(user.as_bytes()), method: method_name(request_type), access, key, range_end };
        if self.logged_denials.lock().expect("a panic aborts the process").should_log(record.clone()) {
            let DenialRecord { user, method, access, key, range_end } = record;
            tracing::warn!(user, method, access, key, range_end, "permission denied");
        }
    }

    /// Counts a request that was refused with an auth error.
    pub(crate) fn count(&self, reason: Rejected) {
        if let Some(index) = CAUSES.iter().position(|(cause, _)| *cause == reason) {
            add(&self.requests[index], 1);
        }
    }
}

/// Whether `reason` is one of the auth errors that are counted.
pub(crate) fn is_auth_error(reason: Rejected) -> bool {
    CAUSES.iter().any(|(cause, _)| *cause == reason)
}

/// The request's name as in etcd, such as `Put` or `AuthUserAdd`.
pub(crate) fn method_name(path: &'static str) -> &'static str {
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
    use crate::request::caller::type_path;

    #[test]
    fn method_name_is_derived_from_request_type() {
        assert_eq!(method_name(type_path::<pb::PutRequest>()), "Put");
        assert_eq!(method_name(type_path::<Streaming<pb::WatchRequest>>()), "Watch");
    }

    #[test]
    fn login_outcomes_are_listed_in_discriminant_order() {
        for (index, outcome) in LoginOutcome::ALL.into_iter().enumerate() {
            assert_eq!(outcome as usize, index);
        }
    }
}
