//! The interface for requests to peers outside Raft.

pub mod forward;
pub mod promotions;
pub mod renewals;
