//! A reference implementation of apply, and the tools to compare the engine with it.
//!
//! - [`store`]: an in-memory store around the production key index.
//! - [`slow`]: a full copy of every state, and a naive implementation of ranges.
//! - [`slow_txn`]: reference transactions.
//! - `twin`: both of them, plus leases and alarms.
//! - [`drawn`]: generates requests from bytes.
//! - [`fuzz`]: runs arbitrary requests against the engine and the reference.

pub mod drawn;
pub mod fuzz;
pub mod slow;
pub mod slow_txn;
pub mod store;
mod twin;
