//! Readings from the machine that runs the benchmark.
//!
//! - [`machine`], [`pauses`]: what a reader must know about the machine to interpret a report.
//! - [`cpu`], [`process`], [`device`]: the CPU time, memory, disk space and disk writes of the servers.

pub mod cpu;
pub mod device;
pub mod machine;
pub mod pauses;
pub mod process;
