//! How to build a service on this library: the contract for the host, the limits, and a map from raft-rs.
//!
#![doc = include_str!("guide.md")]
