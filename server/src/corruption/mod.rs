//! Corruption checks as in etcd: detects, identifies and reports members whose data is inconsistent.
//!
//! Members with the same history have the same KV hash at the same revision and compaction revision, whether they run
//! detcd or etcd.
//!
//! Invariant: an alarm is never raised after a single check, because it stops writes in the whole cluster.
//!
//! - [`verdict`]: decides which members are corrupt
//! - [`hashes`]: local and peer hashes
//! - [`at_start`]: the check before a member starts
//! - [`periodic`]: the leader's periodic checks
//! - [`place`]: finds the first divergent revision
//! - [`found`]: findings for metrics

pub mod at_start;
pub mod found;
pub mod hashes;
pub mod periodic;
pub mod place;
pub mod verdict;
