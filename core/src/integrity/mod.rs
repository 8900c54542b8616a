//! Decisions about corrupt data: which members have it (`verdict`), when they may repair it (`repair_limit`),
//! which peers they may repair it from (`lineage`), how long they ask for one value (`restore`), and how they return
//! after losing their WAL (`lost_log`).

mod lineage;
mod lost_log;
mod repair_limit;
mod restore;
mod verdict;

pub use self::lineage::{KnownMembers, Lineage, SenderMembers};
pub use self::lost_log::{ABSTENTION, Barrier, PastVotes};
pub use self::repair_limit::RepairLimit;
pub use self::restore::{RestoreAttempts, Tally};
pub use self::verdict::{Observation, Verdict, decide};
