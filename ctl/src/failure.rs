//! How a tool ends when it has not done its work: etcd's exit code and text, and what to do next.

use std::fmt::Display;
use std::process::ExitCode;

use crate::output::note;

pub(crate) type Outcome<T = ()> = Result<T, Failure>;

/// An exit code.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Exit(pub(crate) u8);

#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// Empty if all has been said.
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
    /// What a shell sees of a process that SIGPIPE has ended.
    pub(crate) const CLOSED_PIPE: Self = Self(141);

    pub(crate) fn because(self, message: impl Display) -> Failure {
        Failure { exit: self, message: message.to_string(), hint: None }
    }

    pub(crate) fn silently(self) -> Failure {
        self.because("")
    }

    /// The same failure with this exit code.
    pub(crate) fn instead(self, failure: impl Into<Failure>) -> Failure {
        Failure { exit: self, ..failure.into() }
    }
}

impl Failure {
    pub(crate) fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Puts the message in brackets behind what was tried.
    pub(crate) fn context(self, tried: impl Display) -> Self {
        Self { message: format!("{tried} ({})", self.message), ..self }
    }

    /// Tells of a failure after which the tool goes on.
    pub(crate) fn tell(&self) {
        if !self.message.is_empty() {
            note(&self.message);
        }
        if let Some(hint) = &self.hint {
            note(format!("Hint: {hint}"));
        }
    }
}

/// The last words of a tool.
pub(crate) fn finish(outcome: Outcome) -> ExitCode {
    let Err(mut failure) = outcome else { return ExitCode::SUCCESS };
    if !failure.message.is_empty() {
        failure.message.insert_str(0, "Error: ");
    }
    failure.tell();
    ExitCode::from(failure.exit.0)
}
