//! Admits or rejects a request before it is proposed: the backend quota, prefix quotas and the memory limit.

pub mod backend_quota;
pub mod prefix_quota;
pub(crate) mod write_memory;
