//! The simulator's scripted scenarios, and the tests of its oracles.
#![cfg(madsim)]
#![allow(clippy::unwrap_used)]

mod backup;
mod cluster;
mod departure;
mod import;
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
mod sweep;
mod users;
mod watch_oracle;
