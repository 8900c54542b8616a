//! The error type of this crate.

use std::fmt::{self, Display};

use detcd_io::boot::execute::BootError;
use detcd_io::boot::refusal::StartRefusal;
use detcd_node::member::failure::Failure;

/// An error with its cause and, where there is one, the remedy.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

/// The category of an [`Error`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A flag is unknown or has an invalid value.
    Config,
    /// The member could not start, or stopped after a fatal local error such as a disk failure.
    Failed,
    /// A task of the member panicked.
    Panicked,
    /// The member was removed from its cluster.
    Removed,
    /// The member was shut down or killed.
    Stopped,
    /// A test cluster cannot execute the request in its current state.
    Rejected,
}

impl ErrorKind {
    pub(crate) fn with(self, message: impl Display) -> Error {
        Error { kind: self, message: message.to_string() }
    }
}

impl Error {
    /// The category of this error.
    #[must_use]
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub(crate) fn removed() -> Self {
        ErrorKind::Removed.with("the member was removed from the cluster; delete its data directory")
    }

    pub(crate) fn from_failure(failure: &Failure) -> Self {
        let line = failure.line();
        let details: Vec<&str> = line.fields.iter().filter_map(|(_, value)| value.as_str()).collect();
        match failure {
            Failure::Panic(_) => ErrorKind::Panicked.with(format!("the member panicked: {}", details.join("; "))),
            Failure::Boot(BootError::Refused(StartRefusal::Removed)) => Self::removed(),
            _ => ErrorKind::Failed.with(format!("the member failed: {}", details.join("; "))),
        }
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}
