//! Member startup: inspect the disk ([`inspect`]), decide ([`plan`]), and only then write.
//!
//! Invariant: every refusal to start is decided by a pure function of three observations: [`data_dir`] (what is on
//! disk), [`options`] (flags) and [`machine`]. This lets table tests and a fuzzer drive it, and lets the simulator
//! start members exactly as production does. The caller performs these steps in order:
//!
//! 1. Run [`inspect::inspect`] and [`plan::plan`]. A [`refusal::StartRefusal`] ends the start with the data directory
//!    untouched.
//! 2. Run [`inspect::lock_data_dir`], which creates the directory, locks it and probes write access. Its errors go
//!    through the planner too.
//! 3. Inspect and plan again, now that no other process can change the directory.
//! 4. Execute the plan. `Create` renames a complete WAL into place, then creates the store. `Restart` opens the WAL and
//!    the store, rebuilding a missing store from the WAL. `Import` builds the store from etcd's database, then
//!    continues as `Restart`.
//!
//! Reading order:
//! - Inputs: [`data_dir`], [`options`], [`machine`].
//! - Decision: [`plan`], [`refusal`], [`identity`] (IDs).
//! - Disk access: [`inspect`], [`start_counters`] (counters that survive a failed start), [`marker`] (corruption).
//! - Automatic membership: [`volume`].
//! - Support: [`url`], [`fuzz`] (startup on arbitrary file trees).

pub mod data_dir;
pub mod execute;
pub(crate) mod force_new_cluster;
pub(crate) mod forced_out;
pub mod fuzz;
pub mod identity;
pub(crate) mod import;
pub mod inspect;
pub mod machine;
pub mod marker;
pub mod options;
pub mod plan;
pub(crate) mod received;
pub mod refusal;
pub mod start_counters;
pub mod survivor;
pub mod survivor_archive;
pub mod url;
pub mod volume;

pub use self::import::{lock_wal, rehearsal, rollback};
