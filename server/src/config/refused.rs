//! Configuration errors, and the output and exit code for each.
//!
//! Invariant: nothing has been modified when one of these is reported. Exit codes match etcd's: 2 for errors from its
//! flag parser or its logger (which panics), and 1 for the rest.

use crate::config::validate::Invalid;
use crate::flags::command_line::FlagFault;
use crate::flags::environment::EnvironmentFault;
use crate::flags::file::FileFault;
use crate::flags::help;
use crate::log::{Line, Severity};

/// The reason the configuration was rejected.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Refused {
    /// The command line does not parse.
    #[error(transparent)]
    Flag(#[from] FlagFault),
    /// A stray argument that belongs to no flag.
    #[error("{0:?} is not a valid flag")]
    LeftOver(String),
    /// An environment variable is invalid or conflicts with a flag.
    #[error(transparent)]
    Environment(#[from] EnvironmentFault),
    /// The config file is unreadable or invalid.
    #[error(transparent)]
    File(#[from] FileFault),
    /// The values violate a validation rule.
    #[error(transparent)]
    Invalid(#[from] Invalid),
}

/// The output and exit code for a configuration error.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Report {
    /// Text for standard error.
    pub stderr: String,
    /// Log lines to write after those that reading the configuration returned.
    pub lines: Vec<Line>,
    pub exit_code: u8,
}

impl Refused {
    #[must_use]
    pub fn report(&self) -> Report {
        let text = self.to_string();
        let failed = |severity, message: &str| vec![Line::new(severity, message).with("error", text.as_str())];
        let lines = match self {
            Self::Flag(_) | Self::Invalid(Invalid::LogLevel(_)) | Self::File(FileFault::Url { .. }) => Vec::new(),
            Self::Environment(EnvironmentFault::Shadowed { variable }) => {
                vec![Line::new(Severity::Fatal, text.as_str()).with("environment-variable", variable.as_str())]
            }
            Self::Invalid(invalid) if invalid.is_found_at_start() => failed(Severity::Fatal, "discovery failed"),
            Self::Invalid(Invalid::AdvertiseClientUnset) => {
                let mut lines = failed(Severity::Warn, "failed to verify flags");
                lines.extend(failed(Severity::Warn, "advertise client URLs are not set"));
                lines
            }
            Self::LeftOver(_)
            | Self::Environment(EnvironmentFault::Value { .. })
            | Self::File(_)
            | Self::Invalid(_) => failed(Severity::Warn, "failed to verify flags"),
        };
        let stderr = match self {
            Self::Flag(_) => format!("{text}\n{}", help::usage()),
            Self::Invalid(Invalid::LogLevel(_)) | Self::File(FileFault::Url { .. }) => format!("{text}\n"),
            _ => String::new(),
        };
        Report { stderr, lines, exit_code: self.exit_code() }
    }

    #[must_use]
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Flag(_) | Self::Invalid(Invalid::LogLevel(_)) => 2,
            _ => 1,
        }
    }
}
