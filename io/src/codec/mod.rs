//! Bytes to values and back, for everything the log and the services share: pure functions, no state.

pub mod conf_change;
mod deep;
pub mod downgrade;
pub mod entry;
pub mod fuzz;
pub mod json;
pub mod member;
pub mod quota;
pub mod request;
mod v2;
pub mod wire;
