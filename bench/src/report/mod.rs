//! The report.

pub mod markdown;
pub mod stats;
