//! Tests of the parts of the Raft library that only other hosts use.
#![allow(clippy::unwrap_used)]

mod harness;
mod host;
