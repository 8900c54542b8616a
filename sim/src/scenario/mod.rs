//! Derives the options of a whole run from its seed.

pub mod addresses;
pub mod cluster;
pub mod keyspace;
mod kind;
pub mod options;
pub mod overrides;
mod swarm;
pub mod users;
