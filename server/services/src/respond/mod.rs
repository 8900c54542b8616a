//! Converts the engine's replies into etcd responses, within a shared memory budget.

pub mod chunked_reply;
pub mod encoded;
pub mod reply_budget;
