//! JSON for messages of protobuf, in the dialect of etcd's gateway: names as in the .proto files, numbers of 64 bits and bytes as texts.
//!
//! Bytes of one form become bytes of the other, with no message in between: the tables of [`detcd_proto::schema`] say what they mean.
//! What clients send is taken as Go's libraries take it, and refused in their words.
//!
//! Reading order: [`values`] (where a value ends, in text that comes in pieces), [`to_proto`] (a value as a message), [`from_proto`] (a message as text, piece by piece).

pub mod from_proto;
pub mod fuzz;
pub mod to_proto;
mod tokens;
pub mod values;
