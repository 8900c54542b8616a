//! RPC errors, formatted like those of etcd's client, with hints for the user.

use std::fmt;

use detcd_common::status;
use detcd_core::reply::Rejected;
use tonic::{Code, Status};

use crate::failure::{Exit, Failure};

#[derive(Debug)]
pub(crate) enum CallError {
    /// The member responded with an error status.
    Status(Status),
    /// The connection broke while the request was in flight.
    ConnectionLost(String),
    /// The request timed out. Holds the connection errors that caused it, if any are known.
    Deadline(Option<String>),
}

/// Pairs of a substring of an error message and the hint to show for it.
const HINTS: [(&str, &str); 18] = [
    ("user name is empty", "authentication is enabled: pass --user NAME, or set ETCDCTL_USER"),
    ("permission denied", "check the user's permissions: detcdctl user get NAME --detail"),
    ("authentication failed", "check --user and --password; a user name that contains a colon requires --password"),
    ("invalid auth token", "the token has expired, or was issued by another cluster"),
    (
        "too many requests",
        "the request had no effect, so retry later; the member's metric etcd_server_requests_refused_total names the cause, and detcdctl quota list shows rate limits",
    ),
    ("root user does not exist", "create it first: detcdctl user add root"),
    (
        "database space exceeded",
        "the store has reached its backend quota: detcdctl top shows what fills it; then run compaction, defrag and alarm disarm",
    ),
    ("has been compacted", "request a later revision; an older backup may still have this one (detcdutl history)"),
    ("future revision", "detcdctl endpoint status -w fields shows the current revision"),
    ("lease not found", "the lease has expired or was revoked; IDs are hexadecimal, as in detcdctl lease list"),
    ("member not found", "IDs are hexadecimal, as in detcdctl member list"),
    ("too large", "the request exceeds a limit of the member, such as --max-request-bytes"),
    ("larger than max", "see --max-request-bytes and --max-recv-bytes, and the member's --max-request-bytes"),
    ("no leader", "a quorum of members must be running and connected: check detcdctl endpoint status"),
    ("unhealthy cluster", "members must have been connected for five seconds: wait, or start those that are down"),
    ("in sync with leader", "start the learner and wait for it to catch up: detcdctl endpoint status --cluster"),
    ("not supported for learner", "use a voting member in --endpoints"),
    (
        "corrupt cluster",
        "the members' data is inconsistent, or the only member's store is corrupt: the leader's log names the keys",
    ),
];

/// Hints for the causes that a member attaches to `database space exceeded`.
const CAUSE_HINTS: [(&str, &str); 2] = [
    (
        status::CAUSE_DISK_FULL,
        "the member's disk is full: free space on its file system, and writes resume. Deleting keys, compaction and defrag help only until its reserve is used up. detcdctl endpoint status --explain names the member",
    ),
    (
        status::CAUSE_PREFIX_QUOTA,
        "the key's prefix has reached its quota: delete keys under it, or raise the quota (detcdctl quota list and quota set, as root)",
    ),
];

fn status_hint(status: &Status) -> Option<&'static str> {
    let cause = status.metadata().get(status::CAUSE_KEY);
    let cause_hint = CAUSE_HINTS.iter().find(|(name, _)| cause.is_some_and(|cause| cause == name));
    cause_hint.or_else(|| HINTS.iter().find(|(pattern, _)| status.message().contains(pattern))).map(|(_, hint)| *hint)
}

impl CallError {
    pub(crate) fn is(&self, reason: Rejected) -> bool {
        self.has_message(status::rejected(reason).1)
    }

    pub(crate) fn is_refused(&self, reason: status::Refused) -> bool {
        self.has_message(status::refused(reason).1)
    }

    fn has_message(&self, text: &str) -> bool {
        matches!(self, Self::Status(status) if status.message() == text)
    }

    /// Whether a retry, later or on another member, may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Status(status) => status.code() == Code::Unavailable,
            Self::ConnectionLost(_) => true,
            Self::Deadline(_) => false,
        }
    }

    pub(crate) fn is_unimplemented(&self) -> bool {
        matches!(self, Self::Status(status) if status.code() == Code::Unimplemented)
    }

    /// Formats the error with its gRPC code, as etcd's client does where it does not map statuses to its own errors.
    pub(crate) fn with_code(self) -> Failure {
        match &self {
            Self::Status(status) => Failure { message: format_with_code(status), ..self.into() },
            _ => self.into(),
        }
    }

    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Status(status) => status_hint(status)?,
            Self::ConnectionLost(_) => "the connection broke; a write may still have been applied",
            Self::Deadline(Some(cause)) => cause,
            Self::Deadline(None) => {
                "the member did not respond and may still apply a write; raise --command-timeout, or check that it has a leader: detcdctl endpoint status --explain"
            }
        };
        Some(hint.to_owned())
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        // Only transport errors have a source; a status sent by a member has none.
        if let Some(source) = std::error::Error::source(&status) {
            return Self::ConnectionLost(root_cause(source));
        }
        let Some(sizes) = status.message().strip_prefix("Error, decoded message length too large") else {
            return Self::Status(status);
        };
        let sizes: Vec<&str> = sizes.split(' ').filter(|word| word.parse::<u64>().is_ok()).collect();
        Self::Status(Status::resource_exhausted(format!(
            "grpc: received message larger than max ({})",
            sizes.join(" vs. ")
        )))
    }
}

pub(super) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error).to_string()
}

fn format_with_code(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

impl fmt::Display for CallError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) if status.message().starts_with("etcdserver: ") => out.write_str(status.message()),
            Self::Status(status) => out.write_str(&format_with_code(status)),
            Self::ConnectionLost(cause) => write!(out, "rpc error: code = Unavailable desc = {cause}"),
            Self::Deadline(_) => out.write_str("context deadline exceeded"),
        }
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self { hint: error.hint(), ..Exit::ERROR.with_message(error) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_full_backend_quota_and_prefix_quota_have_different_hints() {
        for (error, expected) in [
            (status::no_space(status::CAUSE_DISK_FULL), "the member's disk is full"),
            (status::status(status::rejected(Rejected::NoSpace)), "the store has reached its backend quota"),
            (status::no_space(status::CAUSE_PREFIX_QUOTA), "the key's prefix has reached its quota"),
        ] {
            let hint = CallError::from(error).hint().unwrap();
            assert!(hint.starts_with(expected), "{hint}");
        }
    }
}
