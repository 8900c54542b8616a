//! Limits on what clients may store.
//!
//! - [`cost`]: what a request counts against the backend quota
//! - [`reclaim`]: automatic defragmentation, and recovery near that quota
//! - [`tenant`]: prefix quotas and their usage
//! - [`demand`]: what a request needs from them

pub mod cost;
pub mod demand;
pub mod reclaim;
pub mod tenant;
