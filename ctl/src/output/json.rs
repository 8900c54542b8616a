//! JSON output that matches Go's struct encoding.
//!
//! Unlike in the gateway's JSON, integers and enums are numbers. Zero values are omitted.

use std::fmt::{self, Display};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use detcd_io::codec::json::go_json;
use detcd_io::codec::wire::{self, Value};
use detcd_proto::schema::{Field, Kind, METHODS, Message};

/// A response type whose schema can be looked up.
pub(crate) trait HasSchema: prost::Message + Sized {
    /// The gRPC method that returns this type.
    const METHOD: &'static str;
}

/// A JSON object that preserves field order. Its values are already encoded as JSON.
#[derive(Default)]
pub(crate) struct Object(Vec<(&'static str, String)>);

impl Object {
    pub(crate) fn with(mut self, name: &'static str, json: impl Display) -> Self {
        self.0.push((name, json.to_string()));
        self
    }

    pub(crate) fn with_text(self, name: &'static str, text: &str) -> Self {
        self.with(name, go_json(text))
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(name, _)| *name == key).map(|(_, json)| json.as_str())
    }
}

impl Display for Object {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("{")?;
        for (index, (name, json)) in self.0.iter().enumerate() {
            write!(out, "{}\"{name}\":{json}", if index == 0 { "" } else { "," })?;
        }
        out.write_str("}")
    }
}

pub(crate) fn array(items: impl IntoIterator<Item: Display>) -> String {
    format!("[{}]", items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(","))
}

/// Encodes an empty list as `null`, as Go does for a nil slice.
pub(crate) fn array_or_null(items: impl IntoIterator<Item: Display>) -> String {
    Some(array(items)).filter(|json| json != "[]").unwrap_or_else(|| "null".to_owned())
}

pub(crate) fn bytes(bytes: &[u8]) -> String {
    format!("\"{}\"", STANDARD.encode(bytes))
}

pub(crate) fn message(message: &impl HasSchema) -> String {
    object(message, false).to_string()
}

/// Converts a message to a JSON object. With `hex_ids`, member and cluster IDs are hexadecimal strings.
pub(crate) fn object<M: HasSchema>(message: &M, hex_ids: bool) -> Object {
    let method = METHODS.iter().find(|method| method.path == M::METHOD).expect("only etcd's messages are printed");
    decode(method.output, &message.encode_to_vec(), hex_ids)
}

fn decode(schema: &Message, mut encoded: &[u8], hex_ids: bool) -> Object {
    let wire_fields: Vec<_> = std::iter::from_fn(|| wire::field(&mut encoded)).collect();
    let mut object = Object::default();
    for field in schema.fields {
        let matching = wire_fields.iter().filter(|(number, _)| *number == u64::from(field.number));
        let values: Vec<String> = matching.map(|(_, wire_value)| value(field, *wire_value, hex_ids)).collect();
        object = match values.first() {
            None => object,
            Some(_) if field.is_repeated => object.with(field.name, array(values)),
            // The only oneof in any response is that of a transaction's `ResponseOp`.
            Some(first) if field.oneof.is_some() => object.with("Response", Object::default().with(field.name, first)),
            Some(first) => object.with(field.name, first),
        };
    }
    object
}

fn value(field: &Field, value: Value<'_>, hex_ids: bool) -> String {
    let is_id = ["ID", "cluster_id", "member_id"].contains(&field.name);
    match (field.kind, value) {
        (Kind::Bool, Value::Varint(number)) => (number != 0).to_string(),
        (Kind::Uint64, Value::Varint(id)) if hex_ids && is_id => format!("\"{id:x}\""),
        (Kind::Uint64, Value::Varint(number)) => number.to_string(),
        (_, Value::Varint(number)) => number.cast_signed().to_string(),
        (Kind::Text, Value::Bytes(text)) => go_json(&String::from_utf8_lossy(text)),
        (Kind::Message(schema), Value::Bytes(encoded)) => decode(schema, encoded, hex_ids).to_string(),
        (_, Value::Bytes(other) | Value::Fixed(other)) => bytes(other),
    }
}
