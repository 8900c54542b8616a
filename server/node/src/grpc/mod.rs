//! The gRPC server: client connections, request admission, deadlines and compression.

pub(crate) mod chunked_body;
pub(crate) mod compression;
pub(crate) mod connections;
pub(crate) mod deadline;
mod encoded_path;
mod half_close;
mod memory_queue;
pub(crate) mod request_reader;
pub(crate) mod services;
mod shortcut;
pub(crate) mod takeover;
mod txn_shape;
