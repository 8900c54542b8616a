//! TLS metrics: certificate expiry, failed reloads and failed handshakes.

use std::sync::Arc;

use super::families::Families;
use crate::transport::connection_limit::Places;
use crate::transport::tls::CertificateEnd;

/// For each listener: its certificates' expiry times, and whether reloading newer files failed.
pub(super) type States = Vec<(Arc<Places>, (Vec<CertificateEnd>, bool))>;

/// Reads the TLS state of every listener.
pub(super) async fn states(places: &[Arc<Places>]) -> States {
    let mut states = Vec::new();
    for places in places {
        states.push((Arc::clone(places), places.tls.state().await));
    }
    states
}

/// Adds the metrics of listeners that have a certificate or dial peers over TLS.
pub(super) fn add(out: &mut Families, states: &States) {
    let help = "When a certificate in use ends, in seconds since 1970.";
    let mut series = out.gauges("etcd_network_tls_certificate_expiry_timestamp_seconds", help);
    for (places, (ends, _)) in states {
        for end in ends {
            let labels =
                [("file", &*end.file), ("port", places.port), ("serial", &*end.serial), ("subject", &*end.subject)];
            series.gauge(&labels, end.at as f64);
        }
    }
    let help = "1 while a new certificate, key or list cannot be used and the earlier one is, else 0.";
    let mut series = out.gauges("etcd_network_tls_files_unusable", help);
    for (places, (ends, is_outdated)) in states {
        if !ends.is_empty() {
            series.gauge(&[("port", places.port)], f64::from(u8::from(*is_outdated)));
        }
    }
    let help = "Connections that were rejected in the handshake of TLS.";
    let mut series = out.counters("etcd_network_tls_handshake_failures_total", help);
    for (places, _) in states.iter().filter(|(places, _)| places.tls.accepts()) {
        for (cause, count) in places.tls.failures.counts() {
            series.count(&[("cause", cause), ("port", places.port)], count);
        }
    }
}
