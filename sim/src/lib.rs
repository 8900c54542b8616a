//! The other world: the production member – boot, log, driver, store, services – under simulated time, on a machine that fails, with
//! clients that remember everything.
//!
//! One `u64` decides a whole run: the options, the order of tasks, what a power cut leaves, when a sync fails. The same seed is the same run, to the last
//! byte of its trace. Nothing here decides what is right: the rules are the oracles' in [`check`], written from etcd's semantics, not from our code.
//!
//! Needs `--cfg madsim`, under which `tokio` and `tonic` are their simulated twins; without it this package is an empty library.
//!
//! Reading order: [`options`] (a run from a seed), [`machine`] (numbered calls, crashes, faults), [`disk`] and [`store`] (what a power cut leaves),
//! [`world`] (a member and who looks after it), `life` (the member's process), [`cluster`] (several members), `orders` (what an operator does with its machine), [`users`] (who may do what), [`read_gate`] (slow readers), [`local_client`] (runs without a network), [`gauges`] (how full things are), [`clients`], [`record`] (history and trace), [`leases`] (with time), [`check`] (the promises), [`run`], [`overrides`] and [`shrink`] (smaller runs), [`timeline`], `summary` and [`report`] (a run as a page), [`history`] (a run as a file), [`failures`], [`sweep`], [`mutants`], `cli` (the command line), `ledger`, [`command`].

#[cfg(madsim)]
pub mod check;
#[cfg(madsim)]
pub(crate) mod cli;
#[cfg(madsim)]
pub mod clients;
#[cfg(madsim)]
pub mod cluster;
#[cfg(madsim)]
pub mod command;
#[cfg(madsim)]
pub mod corruption;
#[cfg(madsim)]
pub mod disk;
#[cfg(madsim)]
pub mod failures;
#[cfg(madsim)]
pub(crate) mod fault_schedule;
#[cfg(madsim)]
pub mod gauges;
#[cfg(madsim)]
pub mod history;
#[cfg(madsim)]
pub mod import;
#[cfg(madsim)]
pub(crate) mod json;
#[cfg(madsim)]
pub mod lease_writes;
pub mod leases;
#[cfg(madsim)]
pub(crate) mod ledger;
#[cfg(madsim)]
pub(crate) mod life;
#[cfg(madsim)]
pub mod local_client;
#[cfg(madsim)]
pub mod machine;
#[cfg(madsim)]
pub mod mutants;
#[cfg(madsim)]
pub mod options;
#[cfg(madsim)]
pub(crate) mod orders;
#[cfg(madsim)]
pub mod overrides;
#[cfg(madsim)]
pub(crate) mod pauses;
#[cfg(madsim)]
pub mod read_gate;
#[cfg(madsim)]
pub mod record;
#[cfg(madsim)]
pub mod report;
#[cfg(madsim)]
pub mod run;
#[cfg(all(madsim, mutants))]
pub(crate) mod scoreboard;
#[cfg(all(madsim, any(mutants, test)))]
pub(crate) mod scoreboard_page;
#[cfg(madsim)]
pub mod shrink;
#[cfg(madsim)]
pub mod store;
#[cfg(madsim)]
pub(crate) mod summary;
#[cfg(madsim)]
pub mod sweep;
#[cfg(madsim)]
pub mod timeline;
#[cfg(madsim)]
pub mod users;
#[cfg(madsim)]
pub mod world;
