//! Converts between JSON and protobuf in the format of etcd's gRPC gateway: field names as in the .proto files, and
//! 64-bit integers and bytes as strings.
//!
//! The conversion goes from bytes to bytes without an intermediate message, driven by the tables in
//! [`detcd_proto::schema`]. Client input is accepted as Go's libraries accept it, and rejected with their error
//! messages.
//!
//! - [`values`]: splits chunked input into JSON values
//! - [`to_proto`]: encodes a JSON value as a message
//! - [`from_proto`]: streams a message as JSON

pub mod from_proto;
pub mod fuzz;
pub mod to_proto;
mod tokens;
pub mod values;
