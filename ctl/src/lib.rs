//! The command-line tools.

pub mod offline;
