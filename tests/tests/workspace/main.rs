//! The tests across crates. The tidy rules have their own binary, because `make check` runs them first.
#![allow(clippy::unwrap_used)]

mod apply_corpus;
mod cluster_script;
mod raft_gate;
mod raft_reference;
mod raft_script;
mod recover_script;
mod simulation;
