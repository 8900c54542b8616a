//! Human-readable handshake errors. rustls prints most of its errors in `Debug` form.

use std::io;

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};
use x509_parser::time::ASN1Time;

/// Formats an I/O error, which may wrap a TLS error.
pub fn describe(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(error)) => {
            format!("invalid peer certificate: {}", describe_certificate_error(error))
        }
        Some(Error::AlertReceived(description)) => match go_alert_message(*description) {
            Some(name) => format!("remote error: tls: {name} ({})", describe_alert(*description)),
            None => format!("received fatal alert: {}", describe_alert(*description)),
        },
        _ => error.to_string(),
    }
}

/// Go's message for a failed server-side handshake. Scripts and alerts match on these.
#[must_use]
pub fn go_message(error: &io::Error) -> Option<String> {
    let unverified = "tls: failed to verify certificate: x509:";
    Some(match error.get_ref()?.downcast_ref::<Error>()? {
        Error::AlertReceived(description) => format!("remote error: tls: {}", go_alert_message(*description)?),
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            format!("{unverified} certificate signed by unknown authority")
        }
        Error::InvalidCertificate(
            CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. },
        ) => {
            format!("{unverified} certificate has expired or is not yet valid")
        }
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "tls: first record does not look like a TLS handshake".to_owned()
        }
        _ => return None,
    })
}

const fn go_alert_message(description: AlertDescription) -> Option<&'static str> {
    Some(match description {
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        _ => return None,
    })
}

/// Replaces an error's message with its description, keeping its kind.
pub fn with_description(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), describe(&error))
}

fn describe_certificate_error(error: &CertificateError) -> String {
    let date = |time: &UnixTime| {
        let date = i64::try_from(time.as_secs()).ok().and_then(|seconds| ASN1Time::from_timestamp(seconds).ok());
        date.map(|date| date.to_string()).unwrap_or_default()
    };
    match error {
        CertificateError::Other(other) => other.0.to_string(),
        CertificateError::NotValidForNameContext { presented, .. } => presented.concat(),
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".to_owned(),
        CertificateError::Revoked => "a certificate in the chain is revoked".to_owned(),
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("a certificate in the chain expired on {}", date(not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("a certificate in the chain is not valid before {}", date(not_before))
        }
        other => other.to_string(),
    }
}

fn describe_alert(description: AlertDescription) -> String {
    let text = match description {
        AlertDescription::UnknownCA => "the peer does not trust the CA of our certificate",
        AlertDescription::CertificateExpired => "the peer rejected our certificate as expired or not yet valid",
        AlertDescription::CertificateRevoked => "the peer rejected our certificate as revoked",
        AlertDescription::CertificateRequired => "the peer requires a client certificate",
        AlertDescription::BadCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::UnsupportedCertificate => "the peer rejected our certificate; check its log",
        other => return format!("{other:?}"),
    };
    text.to_owned()
}
