//! Consumers of the fan-out: the watch streams of clients, and in-process watchers.

pub(crate) mod frames;
pub(crate) mod local;
