//! Benchmarks that compare detcd with etcd and a baseline server.
//!
//! - [`load`]: a lightweight load generator. It speaks gRPC directly over HTTP/2, so client overhead does not mask the
//!   server's performance.
//! - [`floor`]: the baseline server, with the same gRPC stack, a group-committed fdatasync and nothing else.
//! - [`options`]: the settings of a run.
//! - [`cluster`]: starts and stops the servers.
//! - [`host`]: measures what they use of the machine.
//! - [`scenario`]: what is measured, and the runner that alternates between the servers.
//! - [`report`]: figures, goals and the Markdown report.
//! - [`stop`]: stops a benchmark on a signal.
//!
//! Invariant: results cover only requests that got a correct response with an OK status. A run in which the server
//! returned an error or a malformed response reports no results.

pub mod cluster;
pub mod floor;
pub mod host;
pub mod load;
pub mod options;
pub mod report;
pub mod scenario;
pub mod stop;
