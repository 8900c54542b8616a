//! What a request carries besides its message: caller, certificate, headers and timeline.

pub mod caller;
pub mod certificate;
pub mod header;
pub mod overload;
pub mod timeline;
