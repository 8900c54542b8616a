//! The integration tests of the core. The model checker has its own binary, because it is also built with mutants.
#![allow(clippy::unwrap_used)]

mod apply;
mod auth;
mod earlier_names;
mod eviction;
mod hash;
mod key_index;
mod lease_keeper;
mod lease_table;
mod raft_library;
mod range;
mod support;
mod txn;
mod validate;
mod watch;
