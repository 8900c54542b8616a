//! Cluster simulation: each member runs on its own machine, and the network delays, drops, duplicates and partitions
//! messages.
//!
//! A member is the [`World`](crate::member::world::World) of an engine run plus a `NodeConfig`: its slot in the
//! cluster and its connection to the peers. Everything behind that connection is production code, and so is the wire
//! format. [`check::consensus`](crate::check::consensus) checks the members during the run, and they are checked again
//! at the end.
//!
//! Reading order:
//!
//! - [`partitions`]: network partitions
//! - `leader_mover`: leadership transfers
//! - `operator`: membership changes
//! - `orchestrator`: scaling, lost volumes and stale DNS under automatic membership
//! - [`recovery`]: quorum loss, and an operator who recovers from it
//! - [`forced_cluster`]: a forced static cluster, returning members and damaged stores
//! - [`first_start`]: a power loss during a member's first start
//! - [`backup`]: wrong clocks, outages, damage and a stop of all members
//! - [`members`]: all members of a run
//! - [`sweep`]: crash-point sweep
//! - [`departure`]: a leader that stops or is removed
//! - [`simultaneous_changes`]: membership changes that are sent together
//! - [`lock_retries`]: lock calls that time out
//! - [`stale_rights`]: a former administrator at a member that lags
//! - `store_faults`: corruption that checksums detect
//! - `memory_limits`: periods near the memory limit
//! - [`corrupt_rows`]: a member with divergent data
//! - [`prefix_quotas`]: prefix quotas under faults
//! - [`liveness`]: availability while a minority is sick for good
//! - [`twin`]: the same situation with and without the automatic policies
//! - [`watch_priority`]: heavy writers beside a watcher that falls behind
//! - [`light_load`]: deferred store commits, and a power loss
//! - [`renewals`]: thousands of renewed leases on slow disks and links
//! - [`lease_races`]: timings at which a lease could end early

pub mod backup;
pub mod corrupt_rows;
pub mod corrupt_values;
pub mod cut_votes;
pub mod departure;
pub mod first_start;
pub mod forced_cluster;
pub(crate) mod leader_mover;
pub mod lease_races;
pub mod light_load;
pub mod liveness;
pub mod lock_retries;
pub mod lost_commit;
pub mod lost_wal;
pub mod members;
mod memory_limits;
pub(crate) mod operator;
mod orchestrator;
pub mod overload;
pub mod partitions;
pub mod prefix_quotas;
pub mod read_errors;
pub mod recovery;
pub mod renewals;
pub mod simultaneous_changes;
pub mod stale_rights;
mod store_faults;
pub mod sweep;
pub mod twin;
pub mod watch_priority;
pub mod write_free;
