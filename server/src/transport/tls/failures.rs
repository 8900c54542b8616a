//! Counts failed TLS handshakes by cause, and logs them with rate limiting.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use detcd_io::stats::add;
use detcd_server::log::repeats::Repeats;
use detcd_server::tls::error::{as_in_go, describe};
use rustls::{CertificateError, Error};

use super::address::Elsewhere;

/// The most distinct pairs of address and cause that are logged per rate-limit interval.
const TOLD_MAX: usize = 256;

/// The causes of a failed handshake, as metric label values.
const CAUSES: [&str; 12] = [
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
];

/// The handshake failures of one port.
#[derive(Debug)]
pub(crate) struct Failures {
    /// The port's role: `client`, `peer` or `metrics`.
    pub(crate) port: &'static str,
    counts: [AtomicU64; CAUSES.len()],
    told: Mutex<Repeats<(IpAddr, &'static str)>>,
}

impl Failures {
    pub(super) fn new(port: &'static str) -> Self {
        Self { port, counts: Default::default(), told: Mutex::new(Repeats::new(TOLD_MAX)) }
    }

    /// The number of failures for each cause.
    pub(crate) fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        CAUSES.into_iter().zip(&self.counts).map(|(cause, count)| (cause, count.load(Ordering::Relaxed)))
    }

    /// Counts and logs a failure.
    pub(super) fn add(&self, from: SocketAddr, error: &io::Error) {
        let cause = cause(error);
        if let Some(place) = CAUSES.iter().position(|known| *known == cause) {
            add(&self.counts[place], 1);
        }
        // TCP health probes connect and disconnect, so this is not a warning.
        if cause == "disconnected" {
            tracing::debug!(port = self.port, %from, %error, "rejected connection");
        } else if self.may_tell(from.ip(), cause) {
            let (port, detail) = (self.port, describe(error));
            let (error, hint) = as_in_go(error).map_or_else(|| (detail.clone(), None), |text| (text, Some(&detail)));
            tracing::warn!(port, %from, cause, error, hint, "rejected connection on {port} endpoint");
        }
    }

    fn may_tell(&self, from: IpAddr, cause: &'static str) -> bool {
        self.told.lock().unwrap_or_else(PoisonError::into_inner).may_tell((from, cause))
    }
}

/// The cause of a failed handshake: one of [`CAUSES`].
fn cause(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::TimedOut {
        return "timeout";
    }
    let Some(inner) = error.get_ref() else { return "disconnected" };
    if inner.is::<Elsewhere>() {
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
        Some(_) => "no TLS",
        None => "disconnected",
    }
}
