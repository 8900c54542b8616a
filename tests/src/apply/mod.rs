//! A reference implementation of apply, and the tools to compare the engine with it.
//!
//! - [`store`]: an in-memory store around the production key index.
//! - [`reference_kv`]: a full copy of every state, and a naive implementation of ranges.
//! - [`reference_txn`]: reference transactions.
//! - `reference_store`: both of them, plus leases and alarms.
//! - [`generator`]: generates requests from bytes.
//! - [`fuzz`]: runs arbitrary requests against the engine and the reference.

pub mod fuzz;
pub mod generator;
pub mod reference_kv;
mod reference_store;
pub mod reference_txn;
pub mod store;
