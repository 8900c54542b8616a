//! RPC errors, formatted like those of etcd's client, with hints for the user.

use std::fmt;

use detcd_core::reply::Rejected;
use detcd_server::status;
use tonic::{Code, Status};

use crate::failure::{Exit, Failure};

#[derive(Debug)]
pub(crate) enum CallError {
    /// The member responded with an error status.
    Status(Status),
    /// The connection broke while the request was in flight.
    Lost(String),
    /// The request timed out. Holds the connection errors that caused it, if any are known.
    Deadline(Option<String>),
}

/// Pairs of a substring of an error message and the hint to show for it.
const HINTS: [(&str, &str); 17] = [
    ("user name is empty", "authentication is on: give --user NAME, or set ETCDCTL_USER"),
    ("permission denied", "see what the user may do: detcdctl user get NAME --detail"),
    ("authentication failed", "check --user and --password; a name with a colon needs both"),
    ("invalid auth token", "the token has ended, or is of another cluster"),
    ("root user does not exist", "make one first: detcdctl user add root"),
    (
        "database space exceeded",
        "the store has reached its backend quota: detcdctl top shows what fills it; then run compaction, defrag and alarm disarm",
    ),
    ("has been compacted", "ask for a later revision; an older backup may have this one (detcdutl history)"),
    ("future revision", "detcdctl endpoint status -w fields shows the revision"),
    ("lease not found", "it has expired or was revoked; ids are hexadecimal, as in detcdctl lease list"),
    ("member not found", "ids are hexadecimal, as in detcdctl member list"),
    ("too large", "it is beyond a limit of the member, such as --max-request-bytes"),
    ("larger than max", "see --max-request-bytes and --max-recv-bytes, and the member's --max-request-bytes"),
    ("no leader", "more than half of the members must run and reach each other: detcdctl endpoint status"),
    ("unhealthy cluster", "members must have been connected for five seconds: wait, or start those that are down"),
    ("in sync with leader", "start the learner, and let it catch up: detcdctl endpoint status --cluster"),
    ("not supported for learner", "name a voting member in --endpoints"),
    ("corrupt cluster", "members hold different data: detcdctl alarm list names the one to replace"),
];

/// Hints for the causes that a member attaches to `database space exceeded`.
const CAUSE_HINTS: [(&str, &str); 2] = [
    (
        status::CAUSE_DISK_FULL,
        "the member's disk is full: free space on its file system, and writes resume. Deleting keys, compaction and defrag help only until its reserve is used up. detcdctl endpoint status --explain names the member",
    ),
    (
        status::CAUSE_PREFIX_QUOTA,
        "the key's prefix has reached its quota: delete keys below it, or raise the quota (detcdctl quota list and quota set, as root)",
    ),
];

fn hint_of(status: &Status) -> Option<&'static str> {
    let cause = status.metadata().get(status::CAUSE_KEY);
    let of_cause = CAUSE_HINTS.iter().find(|(name, _)| cause.is_some_and(|cause| cause == name));
    of_cause.or_else(|| HINTS.iter().find(|(part, _)| status.message().contains(part))).map(|(_, hint)| *hint)
}

impl CallError {
    pub(crate) fn is(&self, why: Rejected) -> bool {
        self.says(status::rejected(why).1)
    }

    pub(crate) fn is_refused(&self, why: status::Refused) -> bool {
        self.says(status::refused(why).1)
    }

    fn says(&self, text: &str) -> bool {
        matches!(self, Self::Status(status) if status.message() == text)
    }

    /// Whether a retry, later or on another member, may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Status(status) => status.code() == Code::Unavailable,
            Self::Lost(_) => true,
            Self::Deadline(_) => false,
        }
    }

    pub(crate) fn is_unimplemented(&self) -> bool {
        matches!(self, Self::Status(status) if status.code() == Code::Unimplemented)
    }

    /// Formats the error with its gRPC code, as etcd's client does where it does not map statuses to its own errors.
    pub(crate) fn with_code(self) -> Failure {
        match &self {
            Self::Status(status) => Failure { message: coded(status), ..self.into() },
            _ => self.into(),
        }
    }

    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Status(status) => hint_of(status)?,
            Self::Lost(_) => "the connection broke; a write may have been carried out all the same",
            Self::Deadline(Some(cause)) => cause,
            Self::Deadline(None) => {
                "the member has not answered, and may still carry out a change; raise --command-timeout, or see whether it has a leader: detcdctl endpoint status --explain"
            }
        };
        Some(hint.to_owned())
    }
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        // Only transport errors have a source; a status sent by a member has none.
        if let Some(source) = std::error::Error::source(&status) {
            return Self::Lost(root_cause(source));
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

fn coded(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

impl fmt::Display for CallError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) if status.message().starts_with("etcdserver: ") => out.write_str(status.message()),
            Self::Status(status) => out.write_str(&coded(status)),
            Self::Lost(cause) => write!(out, "rpc error: code = Unavailable desc = {cause}"),
            Self::Deadline(_) => out.write_str("context deadline exceeded"),
        }
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        Self { hint: error.hint(), ..Exit::ERROR.because(error) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_a_backend_quota_and_a_prefix_quota_have_different_hints() {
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
