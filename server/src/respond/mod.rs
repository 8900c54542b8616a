//! From the engine's replies to etcd's responses, within a bound of memory for all of them.

pub mod chunked_reply;
pub mod encoded;
pub mod reply;
pub mod reply_budget;
