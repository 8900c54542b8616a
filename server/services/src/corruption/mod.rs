//! Corruption checks as in etcd: detects, identifies and reports members whose data is inconsistent.
//!
//! Members with the same history have the same KV hash at the same revision and compaction revision, whether they run
//! detcd or etcd.
//!
//! Invariant: an alarm is never raised after a single check, because it stops writes in the whole cluster.
//!
//! - [`hashes`]: local and peer hashes
//! - [`initial`]: the check before a member starts
//! - [`periodic`]: the leader's periodic checks
//! - [`continuous`]: the leader's default check
//! - [`metadata`]: the check of leases, users and roles
//! - [`divergence`]: finds the first divergent revision
//! - [`repair_source`]: sends the store to a peer whose own fails its checksums

pub mod alarm;
pub mod continuous;
pub mod divergence;
pub mod hashes;
pub mod initial;
pub mod metadata;
pub mod periodic;
pub mod repair_source;
pub mod restore_values;
