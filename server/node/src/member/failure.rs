//! Why a member stops with an error, and the fatal log line for each cause.

use detcd_backup::error::BackupError;
use detcd_common::log::{Line, OpenError, Severity};
use detcd_io::boot::execute::BootError;
use detcd_io::fault::Fault;
use detcd_member::lifecycle;
use detcd_services::corruption::initial::Inconsistent;

use crate::discovery::DiscoveryError;
use crate::transport::tls::TlsFileError;

#[derive(Debug)]
pub enum Failure {
    /// Booting from the data directory failed.
    Boot(BootError),
    /// Cluster discovery failed.
    Discovery(DiscoveryError),
    /// A port could not be bound.
    Listener {
        network: &'static str,
        address: String,
        cause: String,
    },
    /// A certificate, key or CRL is unusable.
    Tls(TlsFileError),
    /// The backup URL or a recipient is invalid.
    Backup(BackupError),
    AuditLog(OpenError),
    /// A fatal local error, such as a disk failure.
    Fault(Fault),
    /// The process could not be set up.
    Process(std::io::Error),
    /// The member's data differs from the cluster's.
    Inconsistent(Inconsistent),
    /// A task or thread panicked, with this message.
    Panic(String),
}

impl From<lifecycle::Failure> for Failure {
    fn from(failure: lifecycle::Failure) -> Self {
        match failure {
            lifecycle::Failure::Boot(error) => Self::Boot(error),
            lifecycle::Failure::Fault(fault) => Self::Fault(fault),
            lifecycle::Failure::Process(error) => Self::Process(error),
            lifecycle::Failure::Inconsistent(error) => Self::Inconsistent(error),
        }
    }
}

impl Failure {
    /// The final log line.
    pub fn line(&self) -> Line {
        match self {
            Self::Boot(error) => {
                let line = Line::new(Severity::Fatal, "discovery failed").with("error", error.to_string());
                with_hint(line, &error.hint())
            }
            Self::Discovery(error) => {
                let line = Line::new(Severity::Fatal, "discovery failed").with("error", error.to_string());
                with_hint(line, &error.hint())
            }
            Self::Listener { network, address, cause } => {
                let line = Line::new(Severity::Fatal, "discovery failed");
                let error = format!("listen {network} {address}: bind: {cause}");
                with_hint(line.with("error", error), listener_hint(network, cause))
            }
            Self::Tls(error) => {
                let line = Line::new(Severity::Fatal, "discovery failed").with("error", error.to_string());
                with_hint(line, &error.hint)
            }
            Self::Fault(fault) => {
                let line = Line::new(Severity::Fatal, "stopping after a fatal local error");
                with_hint(line.with("error", fault.to_string()), fault.hint())
            }
            Self::Inconsistent(error) => {
                let line = Line::new(Severity::Fatal, "discovery failed").with("error", error.to_string());
                with_hint(line, error.hint())
            }
            Self::Backup(error) => {
                Line::new(Severity::Fatal, "failed to set up backup").with("error", error.to_string())
            }
            Self::AuditLog(error) => {
                let line = Line::new(Severity::Fatal, "failed to open an output of --audit-log-outputs");
                with_hint(line.with("error", format!("{}: {}", error.path.display(), error.cause)), &error.hint())
            }
            Self::Panic(message) => {
                let line = Line::new(Severity::Fatal, "stopping after a panic").with("error", message.as_str());
                with_hint(line, "restart the member, and report this bug")
            }
            Self::Process(error) => Line::new(Severity::Fatal, "failed to start").with("error", error.to_string()),
        }
    }
}

/// The remedy for a failed bind.
fn listener_hint(network: &str, cause: &str) -> &'static str {
    match cause {
        "address already in use" if network == "unix" => {
            "another process listens on this path (see ss -lxp), or the path is not a socket: choose another path"
        }
        _ if network == "unix" => {
            "this user must be able to create the socket file, and its path is limited to 107 bytes"
        }
        "address already in use" => {
            "another process uses this port (see ss -tanp): stop it, or change the port in --listen-…-urls and in the advertised URLs"
        }
        "cannot assign requested address" => "no local interface has this address: check with ip address",
        "permission denied" => "this user cannot bind ports below 1024: choose a higher port",
        _ => "",
    }
}

/// Adds the hint unless it is empty.
fn with_hint(line: Line, hint: &str) -> Line {
    if hint.is_empty() { line } else { line.with("hint", hint) }
}
