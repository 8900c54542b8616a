//! The sans-I/O core of detcd: consensus, storage rules and the state machine.
//!
//! Nothing here reads a clock, draws ambient randomness, opens a file or starts a thread. Inputs go in, effects come
//! out, and the same inputs always produce the same effects. This lets the same types serve production, simulation and
//! model checking.
//!
//! The public API is the [`raft`] library and its [`ids`]. The other modules are internal to detcd, and may change in
//! any release.
//!
//! Suggested reading order of the source:
//! - `types`: types shared by all modules
//! - [`raft`]: Raft consensus
//! - `redial`: when a peer stream is dialed again
//! - `silent_leader`: when a follower stops forwarding writes
//! - `mvcc`: the multi-version key-value store
//! - `lease`: key expiry
//! - `auth`: users, roles and permissions
//! - `quota`: the backend quota, prefix quotas and automatic defragmentation
//! - `membership`: members, which changes to them are safe, and automatic membership
//! - `backup`: continuous backup
//! - `health`: which members are sick, and what they do about it
//! - `admission`: the gates that a request passes
//! - `overload`: which requests wait, and which are rejected
//! - `policy`: which of those reactions the operator has disabled
//! - `integrity`: which members are corrupt
//! - `apply`: the state machine
//! - `watch`: event delivery
#![no_std]

extern crate alloc;

#[cfg(any(mutants, test))]
extern crate std;

#[doc(hidden)]
pub mod admission;
#[doc(hidden)]
pub mod alarm;
#[doc(hidden)]
pub mod apply;
#[doc(hidden)]
pub mod auth;
#[doc(hidden)]
pub mod backup;
#[doc(hidden)]
pub mod health;
#[doc(hidden)]
pub mod integrity;
#[doc(hidden)]
pub mod lease;
#[doc(hidden)]
pub mod membership;
#[doc(hidden)]
pub mod memory;
#[doc(hidden)]
pub mod mutants;
#[doc(hidden)]
pub mod mvcc;
#[doc(hidden)]
pub mod overload;
#[doc(hidden)]
pub mod policy;
#[doc(hidden)]
pub mod quota;
pub mod raft;
#[doc(hidden)]
pub mod redial;
#[doc(hidden)]
pub mod silent_leader;
#[doc(hidden)]
pub mod types;
#[doc(hidden)]
pub mod watch;

#[doc(inline)]
pub use types::ids;
#[doc(hidden)]
pub use types::{command, reply};
