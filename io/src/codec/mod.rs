//! Stateless encoding and decoding of the values that the Raft log and the services share.

pub mod conf_change;
pub mod downgrade;
pub mod entry;
pub mod fuzz;
pub mod health;
pub mod json;
pub mod member;
mod nested_txn;
pub mod quota;
pub mod request;
mod v2;
pub mod wire;
