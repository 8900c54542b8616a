//! Tests of the parts of the Raft library that only other hosts use.

mod harness;
mod host;
mod transfer;
