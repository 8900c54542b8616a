//! Model-checks the production Raft engine: every interleaving of elections, replication, commits, reads, crashes and
//! lost writes, within bounds.
//!
//! The model adds nothing to Raft. A state holds [`Raft`](detcd_core::raft::Raft) values, their disks and the in-flight
//! messages, and an action is one input. A message that is never delivered counts as lost. Leader leases always count
//! as expired, because a lease only suppresses messages, which message loss already covers. Each model is explored
//! exhaustively. `RUSTFLAGS='--cfg mutants --cfg verify' cargo test -p detcd-core --test raft_model` also checks that
//! every injected bug is found by some model.
//!
//! Suggested reading order:
//! - `world`: states and actions
//! - `effects`: the execution of effects
//! - `invariants`: the invariants, checked after every step
//! - `starts`: initial states and bounds
//! - `safety`: the engine upholds the invariants
//! - `mutants`: an engine with an injected bug does not
#![allow(clippy::disallowed_types, reason = "searches report their duration; the engine gets no clock")]
#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]
#![allow(clippy::print_stderr, reason = "the tests report the sizes of the models")]

mod effects;
mod invariants;
#[cfg(mutants)]
mod mutants;
mod safety;
mod starts;
mod world;
