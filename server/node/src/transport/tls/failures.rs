//! Counts failed TLS handshakes by cause, and logs them with rate limiting.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use detcd_common::log::repeats::LogLimiter;
use detcd_common::tls::error::{describe, go_message};
use detcd_io::stats::add;
use rustls::{CertificateError, Error, InvalidMessage};

use super::address::AddressMismatch;

/// The most distinct pairs of address and cause that are logged per rate-limit interval.
const LOGGED_FAILURES_MAX: usize = 256;

/// The causes of a failed handshake, as metric label values.
const CAUSES: [&str; 13] = [
    "disconnected",
    "timeout",
    "no certificate",
    "unknown authority",
    "expired",
    "revoked",
    "not allowed",
    "wrong address",
    "other certificate error",
    "refused by the client",
    "no common version or cipher",
    "no TLS",
    "protocol error",
];

/// The handshake failures of one port.
#[derive(Debug)]
pub(crate) struct HandshakeFailures {
    /// The port's role: `client`, `peer` or `metrics`.
    pub(crate) port: &'static str,
    counts: [AtomicU64; CAUSES.len()],
    log_limiter: Mutex<LogLimiter<(IpAddr, &'static str)>>,
}

impl HandshakeFailures {
    pub(super) fn new(port: &'static str) -> Self {
        Self { port, counts: Default::default(), log_limiter: Mutex::new(LogLimiter::new(LOGGED_FAILURES_MAX)) }
    }

    /// The number of failures for each cause.
    pub(crate) fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CAUSES.into_iter().zip(&self.counts).map(|(cause, count)| (cause, count.load(Ordering::Relaxed)))
    }

    /// Counts and logs a failure.
    pub(super) fn record(&self, from: SocketAddr, error: &io::Error) {
        let cause = classify(error);
        if let Some(index) = CAUSES.iter().position(|known| *known == cause) {
            add(&self.counts[index], 1);
        }
        // TCP health probes connect and disconnect, so this is not a warning.
        if cause == "disconnected" {
            tracing::debug!(port = self.port, %from, %error, "rejected connection");
        } else if self.should_log(from.ip(), cause) {
            let port = self.port;
            let detail = describe(error);
            let (error, hint) = go_message(error).map_or_else(|| (detail.clone(), None), |text| (text, Some(&detail)));
            tracing::warn!(port, %from, cause, error, hint, "rejected connection on {port} endpoint");
        }
    }

    fn should_log(&self, from: IpAddr, cause: &'static str) -> bool {
        self.log_limiter.lock().unwrap_or_else(PoisonError::into_inner).should_log((from, cause))
    }
}

/// The cause of a failed handshake: one of [`CAUSES`].
fn classify(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::TimedOut {
        return "timeout";
    }
    let Some(inner) = error.get_ref() else { return "disconnected" };
    if inner.is::<AddressMismatch>() {
        return "wrong address";
    }
    match inner.downcast_ref::<Error>() {
        Some(Error::NoCertificatesPresented) => "no certificate",
        Some(Error::InvalidCertificate(error)) => match error {
            CertificateError::UnknownIssuer => "unknown authority",
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => "expired",
            CertificateError::Revoked => "revoked",
            CertificateError::NotValidForNameContext { .. } => "not allowed",
            _ => "other certificate error",
        },
        Some(Error::AlertReceived(_)) => "refused by the client",
        Some(Error::PeerIncompatible(_) | Error::NoApplicationProtocol) => "no common version or cipher",
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion)) => {
            "no TLS"
        }
        Some(_) => "protocol error",
        None => "disconnected",
    }
}
