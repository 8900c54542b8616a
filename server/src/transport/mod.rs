//! Sockets and the protocols on top of them. Only [`sockets`] knows the underlying type of a connection.

mod authority;
pub(crate) mod channel;
pub(crate) mod chunked_body;
pub(crate) mod compression;
pub(crate) mod connection_limit;
pub(crate) mod connections;
pub(crate) mod deadline;
pub(crate) mod dialer;
pub(crate) mod grpc;
mod http1_head;
pub(crate) mod listeners;
pub(crate) mod local;
mod pings;
mod request_reader;
pub(crate) mod resolver;
mod shortcut;
pub(crate) mod sockets;
pub(crate) mod streams;
pub(crate) mod takeover;
pub(crate) mod tls;
mod txn_shape;
pub(crate) mod unread_body;
pub(crate) mod upload;
pub(crate) mod write_buffer;
