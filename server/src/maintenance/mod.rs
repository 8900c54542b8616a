//! Automatic background maintenance.

pub mod auto_compact;
pub mod first_defragment;
