//! A simulated member: its process, supervisor, network and faults.

pub mod backup;
pub mod deployment;
pub(crate) mod fault_schedule;
pub mod forward;
pub mod gauges;
pub mod net;
pub mod node_config;
pub(crate) mod operator_commands;
pub(crate) mod pauses;
pub(crate) mod process;
mod store_source;
pub mod world;
