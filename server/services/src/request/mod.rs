//! What a request carries besides its message: caller, certificate, headers and timeline. Also load shedding.

pub mod caller;
pub mod certificate;
pub mod diversion;
pub mod header;
pub(crate) mod memory_limit;
pub mod overload;
pub(crate) mod receipt;
pub mod shedder;
pub mod timeline;
pub mod timeout;
