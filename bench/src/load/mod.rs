//! The load generator: what to ask ([`requests`]), over which wire ([`client`], [`access`], [`framing`]), at which pace and for how
//! long ([`mod@run`]), and what came of it ([`report`]).
//!
//! What goes on beside a run works on threads of its own ([`background`]), so that it does not hold the clients up: watchers that count
//! events ([`watchers`]) and disturbances ([`disturb`]). [`leases`] and the JSON [`gateway`] have runs of their own, in a [`window`]. [`users`] switches authentication on.
//!
//! It shares the machine with the server it measures, so it does as little as possible per request: the bytes of a
//! request are prepared once and only the key in them changes, and no gRPC library stands between it and HTTP/2. Run
//! it on a current-thread runtime; then its tasks hand over without waking other threads.

pub mod access;
pub mod background;
pub mod client;
pub mod disturb;
pub mod framing;
pub mod gateway;
pub mod leases;
pub mod report;
pub mod requests;
pub mod run;
pub mod stamp;
pub mod stream;
pub mod tenants;
pub mod users;
pub mod watchers;
pub mod window;

pub use access::Access;
pub use report::{Latency, Report};
pub use requests::{KeyOrder, Shape, Workload};
pub use run::{Edge, LoadError, Pace, Plan, Span, run, run_as};
