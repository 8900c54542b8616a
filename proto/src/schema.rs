//! Reflection tables for client-facing messages, used to transcode them without knowing each type.
//!
//! The tables are generated from the same descriptors as the types (`proto/build.rs`), so both have the same fields.

/// A gRPC method.
#[derive(Debug)]
pub struct Method {
    /// The gRPC path, such as `/etcdserverpb.KV/Put`.
    pub path: &'static str,
    /// The request type.
    pub input: &'static Message,
    /// The response type.
    pub output: &'static Message,
    /// Whether the method is client-streaming.
    pub takes_stream: bool,
    /// Whether the method is server-streaming.
    pub gives_stream: bool,
}

/// A protobuf message type.
pub struct Message {
    /// The fully qualified name, such as `etcdserverpb.PutRequest`.
    pub name: &'static str,
    /// In the order of the .proto file.
    pub fields: &'static [Field],
}

/// Prints only the name, because messages can be recursive.
impl std::fmt::Debug for Message {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.name)
    }
}

/// A field of a protobuf message.
#[derive(Debug)]
pub struct Field {
    /// The name in the .proto file, such as `range_end`.
    pub name: &'static str,
    /// The JSON name, such as `rangeEnd`.
    pub json_name: &'static str,
    /// The field number.
    pub number: u32,
    pub kind: Kind,
    pub is_repeated: bool,
    /// The fully qualified name of the containing `oneof`, if any.
    pub oneof: Option<&'static str>,
}

/// The type of a field.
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
    /// An enum, with the names and numbers of its values.
    Enum(&'static [(&'static str, i32)]),
    /// A nested message.
    Message(&'static Message),
}

include!(concat!(env!("OUT_DIR"), "/schema.rs"));
