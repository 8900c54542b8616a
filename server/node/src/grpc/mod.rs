//! The gRPC server: client connections, request admission, deadlines and compression.

mod authority;
pub(crate) mod chunked_body;
pub(crate) mod compression;
pub(crate) mod connections;
pub(crate) mod deadline;
mod encoded_path;
#[cfg(any(test, fuzzing))]
pub(crate) mod header_fuzz;
mod header_table;
mod input;
pub(crate) mod request_reader;
pub(crate) mod services;
mod shedding;
mod shortcut;
mod txn_shape;
