//! What the services count and record, for metrics and diagnostics.

pub mod counters;
pub mod findings;
pub mod refusals;
pub(crate) mod writers;
