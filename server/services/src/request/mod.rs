//! What a request carries besides its message: caller, certificate, headers and timeline. Also how it is refused.

pub mod caller;
pub mod certificate;
pub mod diversion;
pub mod header;
pub mod input_backlog;
pub(crate) mod receipt;
pub mod refusal;
pub mod shedder;
pub mod timeline;
pub mod timeout;
