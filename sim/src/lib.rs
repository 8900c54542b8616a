//! Deterministic simulation of the production member (boot, WAL, driver, store and services) in virtual time, on a
//! faulty machine, with clients that record every operation.
//!
//! One `u64` seed determines a whole run: the options, the task order, what survives a power cut, and when a sync
//! fails. The same seed produces a byte-identical trace. Only the oracles in [`check`] define correctness, and they are
//! written from etcd's semantics, not from our code.
//!
//! Requires `--cfg madsim`, which replaces `tokio` and `tonic` with their simulated versions. Without it, this package
//! is an empty library.
//!
//! Each module uses only those above it:
//! - `random`, [`record`]: seeded choices; the history and the trace
//! - [`machine`]: disks, power cuts and corruption
//! - [`scenario`]: the options that a seed generates
//! - [`mutants`]: injected bugs
//! - [`check`]: the oracles
//! - [`clients`]: the workload
//! - [`member`]: a member, its supervisor and its network
//! - `supervise`: the steps that all runs share
//! - [`sweep`], [`import`], [`cluster`], [`run`]: the kinds of run
//! - [`report`]: the HTML report and the history file
//! - [`cli`]: the command line
#![cfg(madsim)]

pub mod check;
pub mod cli;
pub mod clients;
pub mod cluster;
pub mod import;
pub mod machine;
pub mod member;
pub mod mutants;
mod random;
pub mod record;
pub mod report;
pub mod run;
pub mod scenario;
mod supervise;
pub mod sweep;
