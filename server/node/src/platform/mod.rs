//! Process-level concerns: threads, signals, memory, file descriptors and systemd.

pub mod allocator;
pub(crate) mod descriptors;
pub mod memory_lock;
pub mod memory_monitor;
mod monitor_timer;
pub(crate) mod one_worker;
pub(crate) mod priority;
pub(crate) mod scope;
pub mod signals;
pub mod store_crash;
pub mod systemd;
pub(crate) mod worker_threads;
