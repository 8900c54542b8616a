//! Decisions about corrupt data: which members have it (`verdict`), and when they may repair it (`repair_limit`).

mod repair_limit;
mod verdict;

pub use self::repair_limit::RepairLimit;
pub use self::verdict::{Observation, Verdict, decide};
