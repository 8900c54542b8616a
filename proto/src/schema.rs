//! The fields of the messages that clients send and get, for who translates them to other forms without knowing each type.
//!
//! The tables are generated from the same descriptors as the types (`proto/build.rs`), so both have the same fields.

/// One method of a service.
#[derive(Debug)]
pub struct Method {
    /// Its path as gRPC has it: `/etcdserverpb.KV/Put`.
    pub path: &'static str,
    /// What it takes.
    pub input: &'static Message,
    /// What it gives.
    pub output: &'static Message,
    /// Whether it takes any number of messages.
    pub takes_stream: bool,
    /// Whether it gives any number of messages.
    pub gives_stream: bool,
}

/// One type of messages.
pub struct Message {
    /// Its full name: `etcdserverpb.PutRequest`.
    pub name: &'static str,
    /// In the order of the .proto file.
    pub fields: &'static [Field],
}

/// A message may contain itself, so only its name is told.
impl std::fmt::Debug for Message {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.name)
    }
}

/// One field.
#[derive(Debug)]
pub struct Field {
    /// Its name in the .proto file: `range_end`.
    pub name: &'static str,
    /// Its other name in JSON: `rangeEnd`.
    pub json_name: &'static str,
    /// Its number on the wire.
    pub number: u32,
    /// What it holds.
    pub kind: Kind,
    /// Whether it may be there more than once.
    pub is_repeated: bool,
    /// The full name of the group of which only one field can be set.
    pub oneof: Option<&'static str>,
}

/// What a field holds.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// `bool`
    Bool,
    /// `int32`
    Int32,
    /// `int64`
    Int64,
    /// `uint32`
    Uint32,
    /// `uint64`
    Uint64,
    /// `string`
    Text,
    /// `bytes`
    Bytes,
    /// One of these names, with their numbers.
    Enum(&'static [(&'static str, i32)]),
    /// Another message.
    Message(&'static Message),
}

include!(concat!(env!("OUT_DIR"), "/schema.rs"));
