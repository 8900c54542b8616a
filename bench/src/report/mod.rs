//! What the scenarios have measured, and how it is shown.
//!
//! - [`results`]: figures, goals, and their summary across rounds.
//! - [`stats`]: the median and range.
//! - [`markdown`]: the report.

pub mod markdown;
pub mod results;
pub mod stats;
