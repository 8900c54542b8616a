//! Process-level concerns: threads, signals, memory, file descriptors and systemd.

pub(crate) mod allocator;
pub(crate) mod descriptors;
pub(crate) mod failure;
pub(crate) mod memory_lock;
mod monitor_timer;
pub(crate) mod one_worker;
pub(crate) mod priority;
pub(crate) mod revision_times;
pub(crate) mod run;
pub(crate) mod signals;
mod snap_note;
mod start_lines;
pub(crate) mod systemd;
pub(crate) mod worker_threads;
