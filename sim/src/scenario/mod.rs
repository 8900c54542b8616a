//! Derives the options of a whole run from its seed.

pub mod addresses;
pub mod cluster;
pub mod keyspace;
pub mod options;
pub mod overrides;
pub mod users;
