//! Benchmarks that compare detcd with etcd and a baseline server.
//!
//! - [`load`]: a lightweight load generator. It speaks gRPC directly over HTTP/2, so client overhead does not mask the
//!   server's performance.
//! - [`floor`]: the baseline server, with the same gRPC stack, a group-committed fdatasync and nothing else.
//! - [`table`]: runs detcd, etcd and the baseline alternately under the same load and writes the report.
//! - [`scenario`]: does the same for watchers, leases, large stores and background load.
//! - [`kubernetes`]: imitates the apiservers of a large Kubernetes cluster.
//! - [`starts`]: measures how long three members take to start serving.
//! - [`stop`]: stops a benchmark on a signal.
//!
//! Invariant: results cover only requests that got a correct response with an OK status. A run in which the server
//! returned an error or a malformed response reports no results.

pub mod floor;
pub mod kubernetes;
pub mod load;
pub mod scenario;
pub mod starts;
pub mod stop;
pub mod table;
