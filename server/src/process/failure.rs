//! Why the process exits with an error, and the fatal log line for each cause.

use detcd_io::boot::execute::BootError;
use detcd_io::fault::Fault;
use detcd_server::corruption::at_start::Inconsistent;
use detcd_server::life;
use detcd_server::log::{Line, Severity};

use crate::discovery::DiscoveryError;
use crate::transport::tls::Unusable;

#[derive(Debug)]
pub(crate) enum Failure {
    /// Booting from the data directory failed.
    Boot(BootError),
    /// Cluster discovery failed.
    Discovery(DiscoveryError),
    /// A port could not be bound.
    Listener { network: &'static str, address: String, cause: String },
    /// A certificate, key or CRL is unusable.
    Tls(Unusable),
    /// A fatal local error, such as a disk failure.
    Fault(Fault),
    /// The process could not be set up.
    Process(std::io::Error),
    /// The member's data differs from the cluster's.
    Inconsistent(Inconsistent),
}

impl From<life::Failure> for Failure {
    fn from(failure: life::Failure) -> Self {
        match failure {
            life::Failure::Fault(fault) => Self::Fault(fault),
            life::Failure::Process(error) => Self::Process(error),
            life::Failure::Inconsistent(why) => Self::Inconsistent(why),
        }
    }
}

impl Failure {
    /// The final log line.
    pub(crate) fn line(&self) -> Line {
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
                let line = Line::new(Severity::Fatal, "the member stops: the machine failed");
                with_hint(line.with("error", fault.to_string()), fault.hint())
            }
            Self::Inconsistent(why) => {
                let line = Line::new(Severity::Fatal, "discovery failed").with("error", why.to_string());
                with_hint(line, why.hint())
            }
            Self::Process(error) => Line::new(Severity::Fatal, "cannot start").with("error", error.to_string()),
        }
    }
}

/// The remedy for a failed bind.
fn listener_hint(network: &str, cause: &str) -> &'static str {
    match cause {
        "address already in use" if network == "unix" => {
            "another process listens at this path (ss -lxp tells which), or something else lies there than a socket: name another path"
        }
        _ if network == "unix" => "this user must be able to make a file there, with a path of at most 107 bytes",
        "address already in use" => {
            "another process has this port (ss -tanp tells which): end it, or choose other ports in the --listen-…-urls, and the same in the URLs that are advertised"
        }
        "cannot assign requested address" => {
            "no interface of this machine has that address: compare it with ip address"
        }
        "permission denied" => "this user may not listen on ports below 1024: choose a higher one",
        _ => "",
    }
}

/// Adds the hint unless it is empty.
fn with_hint(line: Line, hint: &str) -> Line {
    if hint.is_empty() { line } else { line.with("hint", hint) }
}
