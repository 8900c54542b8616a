//! Prometheus metrics and OpenTelemetry traces.

pub(crate) mod metrics;
pub(crate) mod peer_counters;
pub(crate) mod traces;
