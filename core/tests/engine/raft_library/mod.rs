//! Tests of the parts of the Raft library that only other hosts use.

mod harness;
mod host;
mod learn_commit;
mod transfer;
