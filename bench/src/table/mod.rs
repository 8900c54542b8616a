//! The request table: detcd, etcd and the baseline server under the same load, and the goals detcd should meet.
//!
//! Every measurement uses a fresh server on an empty directory of the same file system, with no other server running.
//! Servers alternate by row and by round, so a machine that slows down during the run affects all of them. Ratios are
//! computed within each round, and the median is taken afterwards.

pub mod cpu;
pub mod machine;
pub mod markdown;
pub mod measure;
pub mod node_config;
pub mod pauses;
pub mod rows;
pub mod server;
pub mod stats;
