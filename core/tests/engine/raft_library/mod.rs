//! Tests of the parts of the Raft library that the scripts in `tests/scripts/raft` do not reach.

mod appends;
mod harness;
mod host;
mod learn_commit;
mod slow_disk;
mod transfer;
