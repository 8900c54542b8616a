//! The load generator.
//!
//! - [`requests`]: request generation.
//! - [`client`], [`access`], [`framing`]: the transport.
//! - [`mod@run`]: pacing and duration of a run.
//! - [`report`]: the measured results.
//! - [`background`]: dedicated threads, so that [`watchers`] and background loads ([`background_load`]) do not delay
//!   the clients.
//! - [`leases`], [`gateway`]: lease and JSON workloads with their own loops, measured in a [`window`].
//! - [`users`]: enables authentication.
//!
//! The generator shares the machine with the server, so it does minimal work per request: requests are encoded once and
//! only the key changes, and it uses HTTP/2 without a gRPC library. Run it on a current-thread runtime, where switching
//! tasks wakes no other thread.

pub mod access;
pub mod background;
pub mod background_load;
pub mod client;
pub mod framing;
pub mod gateway;
pub mod leases;
pub mod report;
pub mod requests;
pub mod run;
pub mod stream;
pub mod tenants;
pub mod timestamp;
pub mod users;
pub mod watchers;
pub mod window;

pub use access::Access;
pub use report::{Latency, Report};
pub use requests::{KeyOrder, Shape, Workload};
pub use run::{LoadError, Pace, Plan, Span, WindowEdge, run, run_as};
