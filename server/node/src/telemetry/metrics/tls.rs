//! TLS metrics: certificate expiry, failed reloads and failed handshakes.

use std::sync::Arc;

use super::families::Families;
use crate::transport::connection_limit::ConnectionSlots;
use crate::transport::tls::CertificateExpiry;

/// For each listener: its certificates' expiry times, and whether reloading newer files failed.
pub(super) type States = Vec<(Arc<ConnectionSlots>, (Vec<CertificateExpiry>, bool))>;

/// Reads the TLS state of every listener.
pub(super) async fn states(connection_limits: &[Arc<ConnectionSlots>]) -> States {
    let mut states = Vec::new();
    for listener in connection_limits {
        states.push((Arc::clone(listener), listener.tls.state().await));
    }
    states
}

/// Adds the metrics of listeners that have a certificate or dial peers over TLS.
pub(super) fn add(out: &mut Families, states: &States) {
    let help = "Unix time at which a certificate in use expires.";
    let mut series = out.gauges("etcd_network_tls_certificate_expiry_timestamp_seconds", help);
    for (listener, (expiries, _)) in states {
        for expiry in expiries {
            let labels = [
                ("file", &*expiry.file),
                ("port", listener.port),
                ("serial", &*expiry.serial),
                ("subject", &*expiry.subject),
            ];
            series.gauge(&labels, expiry.expires_at as f64);
        }
    }
    let help = "1 while a new certificate, key or CRL fails to load and the previous one stays in use, 0 otherwise.";
    let mut series = out.gauges("etcd_network_tls_files_unusable", help);
    for (listener, (expiries, is_outdated)) in states {
        if !expiries.is_empty() {
            series.gauge(&[("port", listener.port)], f64::from(u8::from(*is_outdated)));
        }
    }
    let help = "Total number of connections rejected during the TLS handshake.";
    let mut series = out.counters("etcd_network_tls_handshake_failures_total", help);
    for (listener, _) in states.iter().filter(|(listener, _)| listener.tls.has_server_certificate()) {
        for (cause, count) in listener.tls.failures.counts() {
            series.count(&[("cause", cause), ("port", listener.port)], count);
        }
    }
}
