//! The simulator's scripted scenarios, and the tests of its oracles.
#![cfg(madsim)]
#![allow(clippy::unwrap_used)]

mod backup;
mod cluster;
mod departure;
mod import;
mod lease_races;
mod limits_oracle;
mod liveness;
mod locks;
mod oracles;
mod overload;
mod proxy;
mod recovery;
mod regressions;
mod renewals;
mod repair;
mod report;
mod runs;
mod simultaneous_changes;
mod sweep;
mod twin;
mod users;
mod watch_oracle;
mod watch_priority;

/// Simulation runs are allocation-heavy, and each has its own thread.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
