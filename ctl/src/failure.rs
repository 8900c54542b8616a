//! Command failures: an etcd-compatible exit code and message, and an optional hint.

use std::fmt::Display;
use std::process::ExitCode;

use crate::text::eprint_line;

pub(crate) type Outcome<T = ()> = Result<T, Failure>;

/// A process exit code.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Exit(pub(crate) u8);

#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// Empty if the error has already been printed.
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
}

impl Exit {
    pub(crate) const SUCCESS: Self = Self(0);
    pub(crate) const ERROR: Self = Self(1);
    pub(crate) const BAD_CONNECTION: Self = Self(2);
    pub(crate) const INVALID_INPUT: Self = Self(3);
    pub(crate) const UNSUPPORTED: Self = Self(4);
    pub(crate) const INTERRUPTED: Self = Self(5);
    pub(crate) const IO: Self = Self(6);
    pub(crate) const BAD_ARGUMENTS: Self = Self(128);
    /// The status that a shell reports for a process killed by SIGPIPE.
    pub(crate) const CLOSED_PIPE: Self = Self(141);

    pub(crate) fn with_message(self, message: impl Display) -> Failure {
        Failure { exit: self, message: message.to_string(), hint: None }
    }

    pub(crate) fn silent(self) -> Failure {
        self.with_message("")
    }

    /// Converts `failure` and replaces its exit code with this one.
    pub(crate) fn wrap(self, failure: impl Into<Failure>) -> Failure {
        Failure { exit: self, ..failure.into() }
    }
}

impl Failure {
    pub(crate) fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Prefixes the message with the failed operation, and puts the original message in parentheses.
    pub(crate) fn context(self, operation: impl Display) -> Self {
        Self { message: format!("{operation} ({})", self.message), ..self }
    }

    /// Prints the message and the hint to stderr, without exiting.
    pub(crate) fn report(&self) {
        if !self.message.is_empty() {
            eprint_line(&self.message);
        }
        if let Some(hint) = &self.hint {
            eprint_line(format!("Hint: {hint}"));
        }
    }
}

/// Prints the failure, if any, and returns the process exit code.
pub(crate) fn finish(outcome: Outcome) -> ExitCode {
    let Err(mut failure) = outcome else { return ExitCode::SUCCESS };
    if !failure.message.is_empty() {
        failure.message.insert_str(0, "Error: ");
    }
    failure.report();
    ExitCode::from(failure.exit.0)
}
