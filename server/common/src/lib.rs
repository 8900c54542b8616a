//! Code that the server and its clients share. `detcdctl` and `detcdutl` need nothing else from `server/`.
//!
//! - [`status`]: the table of etcd's gRPC errors
//! - [`tls`]: certificates, keys and X.509 verification
//! - [`go_syntax`], [`size`]: flag values
//! - [`log`]: the server log
//! - `http_proxy`: `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`
//! - `resolv_conf`: DNS SRV lookups
//! - [`program`]: the reported version and etcd's program names

pub mod go_syntax;
#[cfg(not(madsim))]
pub mod http_proxy;
pub mod log;
pub mod program;
#[cfg(not(madsim))]
pub mod resolv_conf;
pub mod size;
pub mod status;
pub mod tls;
