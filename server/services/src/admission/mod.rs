//! Admits or rejects a request before it is proposed: the backend quota and prefix quotas.

pub mod backend_quota;
pub mod prefix_quota;
