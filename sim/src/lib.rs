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
//! Reading order:
//!
//! 1. [`options`]: derives a run from a seed.
//! 2. [`machine`]: numbered calls, crashes and faults. [`disk`] and [`store`]: what survives a power cut.
//! 3. [`world`]: a member and its supervisor. `member_process`: the member's process.
//! 4. [`cluster`]: several members. `operator_commands`: operator actions on a member's machine.
//! 5. [`users`]: permissions. [`read_gate`]: slow readers. [`local_client`]: runs without a network.
//! 6. [`gauges`]: high-water marks. [`clients`]: the workload.
//! 7. [`record`]: history and trace. [`leases`]: the timed lease history.
//! 8. [`check`]: the invariants. [`run`]: one run.
//! 9. [`overrides`] and [`shrink`]: smaller runs.
//! 10. [`timeline`], `summary` and [`report`]: the HTML report. [`history`]: the history file.
//! 11. [`failures`], [`sweep`] and [`mutants`].
//! 12. `cli`: the command line. `ledger` and [`command`]: campaigns.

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
pub mod local_client;
#[cfg(madsim)]
pub mod machine;
#[cfg(madsim)]
pub(crate) mod member_process;
#[cfg(madsim)]
pub mod mutants;
#[cfg(madsim)]
pub(crate) mod operator_commands;
#[cfg(madsim)]
pub mod options;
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
