//! Encodes a JSON value as a protobuf message.
//!
//! Fields are written in input order, which every protobuf decoder accepts. Unknown fields and unknown enum names are
//! ignored, as in etcd's gateway.

use base64::Engine as _;
use base64::alphabet::{Alphabet, STANDARD, URL_SAFE};
use base64::engine::DecodePaddingMode::{RequireCanonical, RequireNone};
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use detcd_proto::schema::{Field, Kind, Message};
use prost::encoding::{WireType, encode_key, encode_varint};

use super::tokens::{Token, Tokens};

/// Maximum message nesting. The protobuf decoder would reject anything deeper.
const DEPTH_MAX: usize = 100;

/// Encodes a value found by [`super::values`] as a message of the given type, appending to `out`.
///
/// # Errors
/// The value does not match the type. The error text is that of Go's `protojson`.
pub fn encode(value: &[u8], message: &Message, out: &mut Vec<u8>) -> Result<(), String> {
    Encoder { tokens: Tokens::new(value), out }.message(message, DEPTH_MAX)
}

struct Encoder<'a> {
    tokens: Tokens<'a>,
    out: &'a mut Vec<u8>,
}

impl Encoder<'_> {
    fn message(&mut self, message: &Message, depth: usize) -> Result<(), String> {
        if depth == 0 {
            return Err("proto: exceeded max recursion depth".to_owned());
        }
        if self.tokens.next()? != Token::ObjectStart {
            return Err(self.tokens.unexpected());
        }
        let (mut seen, mut seen_oneofs) = (Vec::new(), Vec::new());
        while let Token::Text(name) = self.tokens.next()? {
            let Some(field) = message.fields.iter().find(|field| field.json_name == name || field.name == name) else {
                self.tokens.skip()?;
                continue;
            };
            let raw_name = self.tokens.raw();
            if seen.contains(&field.number) {
                return Err(self.tokens.error(&format!("duplicate field {raw_name}")));
            }
            seen.push(field.number);
            if self.tokens.peek() == b'n' {
                self.tokens.skip()?;
                continue;
            }
            if let Some(oneof) = field.oneof {
                if seen_oneofs.contains(&oneof) {
                    let detail = format!("error parsing {raw_name}, oneof {oneof} is already set");
                    return Err(self.tokens.error(&detail));
                }
                seen_oneofs.push(oneof);
            }
            if field.is_repeated { self.list(field, depth)? } else { self.field(field, depth)? }
        }
        Ok(())
    }

    fn list(&mut self, field: &Field, depth: usize) -> Result<(), String> {
        if self.tokens.next()? != Token::ArrayStart {
            return Err(self.tokens.unexpected());
        }
        if matches!(field.kind, Kind::Message(_) | Kind::Text | Kind::Bytes) {
            while self.tokens.peek() != b']' {
                self.field(field, depth)?;
            }
        } else {
            // Numeric elements are packed under a single key.
            let mut numbers = Vec::new();
            while self.tokens.peek() != b']' {
                if let Some(number) = self.varint(field)? {
                    encode_varint(number, &mut numbers);
                }
            }
            if !numbers.is_empty() {
                encode_key(field.number, WireType::LengthDelimited, self.out);
                encode_varint(numbers.len() as u64, self.out);
                self.out.append(&mut numbers);
            }
        }
        self.tokens.next().map(drop)
    }

    fn field(&mut self, field: &Field, depth: usize) -> Result<(), String> {
        // Default values are omitted, except in repeated fields and oneofs, where presence is observable.
        let has_presence = field.is_repeated || field.oneof.is_some();
        match field.kind {
            Kind::Message(message) => self.with_length(field, |encoder| encoder.message(message, depth - 1)),
            Kind::Text | Kind::Bytes => {
                let Token::Text(text) = self.tokens.next()? else { return Err(self.invalid_value(field)) };
                // Base64 ignores line breaks.
                let ignored: &[char] = if matches!(field.kind, Kind::Bytes) { &['\r', '\n'] } else { &[] };
                if text.trim_start_matches(ignored).is_empty() && !has_presence {
                    return Ok(());
                }
                encode_key(field.number, WireType::LengthDelimited, self.out);
                if matches!(field.kind, Kind::Text) {
                    encode_varint(text.len() as u64, self.out);
                    self.out.extend_from_slice(text.as_bytes());
                    return Ok(());
                }
                decode_base64(&text, self.out).ok_or_else(|| self.invalid_value(field))
            }
            _ => {
                if let Some(number) = self.varint(field)?
                    && (number != 0 || has_presence)
                {
                    encode_key(field.number, WireType::Varint, self.out);
                    encode_varint(number, self.out);
                }
                Ok(())
            }
        }
    }

    /// Parses an integer, bool or enum into its varint value. Returns `None` for an unknown enum name.
    fn varint(&mut self, field: &Field) -> Result<Option<u64>, String> {
        let token = self.tokens.next()?;
        let signed = |number: i64| number.cast_unsigned();
        let number = match (field.kind, &token) {
            (Kind::Bool, Token::Bool(is_set)) => Some(u64::from(*is_set)),
            (Kind::Int32, _) => token.to_integer::<i32>().map(i64::from).map(signed),
            (Kind::Int64, _) => token.to_integer().map(signed),
            (Kind::Uint32, _) => token.to_integer::<u32>().map(u64::from),
            (Kind::Uint64, _) => token.to_integer(),
            (Kind::Enum(names), Token::Text(name)) => {
                let variant = names.iter().find(|(candidate, _)| *candidate == name);
                return Ok(variant.map(|(_, number)| signed(i64::from(*number))));
            }
            (Kind::Enum(_), Token::Number(_)) => token.to_integer::<i32>().map(i64::from).map(signed),
            _ => None,
        };
        number.map(Some).ok_or_else(|| self.invalid_value(field))
    }

    /// Writes a length-delimited field whose length is known only after its content is written.
    fn with_length(
        &mut self,
        field: &Field,
        write: impl FnOnce(&mut Self) -> Result<(), String>,
    ) -> Result<(), String> {
        encode_key(field.number, WireType::LengthDelimited, self.out);
        let start = self.out.len();
        write(self)?;
        let mut length = Vec::with_capacity(prost::length_delimiter_len(self.out.len()));
        encode_varint((self.out.len() - start) as u64, &mut length);
        self.out.splice(start..start, length);
        Ok(())
    }

    fn invalid_value(&self, field: &Field) -> String {
        let kind = match field.kind {
            Kind::Bool => "bool",
            Kind::Int32 => "int32",
            Kind::Int64 => "int64",
            Kind::Uint32 => "uint32",
            Kind::Uint64 => "uint64",
            Kind::Text => "string",
            Kind::Bytes => "bytes",
            Kind::Enum(_) => "enum",
            Kind::Message(_) => "message",
        };
        let detail = format!("invalid value for {kind} field {}: {}", field.json_name, self.tokens.raw());
        self.tokens.error(&detail)
    }
}

/// Go's base64 decoders allow non-zero trailing bits.
const fn base64_decoder(alphabet: &Alphabet, is_padded: bool) -> GeneralPurpose {
    let padding = if is_padded { RequireCanonical } else { RequireNone };
    let config = GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true).with_decode_padding_mode(padding);
    GeneralPurpose::new(alphabet, config)
}

/// Indexed by alphabet, then by whether the input is padded.
const BASE64_DECODERS: [[GeneralPurpose; 2]; 2] = [
    [base64_decoder(&STANDARD, false), base64_decoder(&STANDARD, true)],
    [base64_decoder(&URL_SAFE, false), base64_decoder(&URL_SAFE, true)],
];

/// Decodes base64 and writes the bytes with a length prefix. As in Go, both alphabets are accepted and padding is
/// optional.
fn decode_base64(text: &str, out: &mut Vec<u8>) -> Option<()> {
    let is_padded = text.len().is_multiple_of(4);
    let decoder = &BASE64_DECODERS[usize::from(text.contains(['-', '_']))][usize::from(is_padded)];
    let joined;
    let mut text = text;
    if text.contains(['\r', '\n']) {
        joined = text.replace(['\r', '\n'], "");
        text = &joined;
    }
    let length = text.trim_end_matches('=').len() * 3 / 4;
    encode_varint(length as u64, out);
    let start = out.len();
    decoder.decode_vec(text, out).ok()?;
    (out.len() - start == length).then_some(())
}

#[cfg(test)]
mod tests {
    use detcd_proto::etcdserverpb as pb;
    use detcd_proto::schema::METHODS;

    use super::*;

    fn encoded<T: prost::Message + Default>(method: &str, value: &str) -> Result<T, String> {
        let method = METHODS.iter().find(|candidate| candidate.path.ends_with(method)).expect("a method");
        let mut bytes = Vec::new();
        encode(value.as_bytes(), method.input, &mut bytes)?;
        Ok(T::decode(&bytes[..]).expect("a message"))
    }

    fn put(value: &str) -> Result<pb::PutRequest, String> {
        encoded("/Put", value)
    }

    #[test]
    fn both_field_names_are_accepted_and_unknown_fields_ignored() {
        let expected = pb::RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            limit: 10,
            keys_only: true,
            sort_order: 2,
            sort_target: 7,
            ..Default::default()
        };
        for value in [
            r#"{"key":"YQ==","range_end":"Yg","limit":"10","keys_only":true,"sort_order":"DESCEND","sort_target":7}"#,
            r#"{"sortTarget":7,"what":{"is":["this",{}]},"sortOrder":2,"keysOnly":true,"limit":1e1,"rangeEnd":"Yg==","key":"YQ"}"#,
        ] {
            assert_eq!(encoded("/Range", value).as_ref(), Ok(&expected));
        }
        let value = r#"{"key":null,"limit":0,"count_only":false,"sort_order":"descend"}"#;
        assert_eq!(encoded("/Range", value), Ok(pb::RangeRequest::default()));
    }

    #[test]
    fn base64_accepts_both_alphabets_and_line_breaks() {
        for (value, expected) in [
            ("-_-_", &[0xfb, 0xff, 0xbf][..]),
            ("+/+/", &[0xfb, 0xff, 0xbf]),
            ("YW\\nJj\\r\\n", b"abc"),
            ("YR", b"a"),
            ("", b""),
        ] {
            let put = put(&format!("{{\"key\":\"{value}\"}}"));
            assert_eq!(put.map(|put| put.key), Ok(bytes::Bytes::copy_from_slice(expected)), "{value}");
        }
        for value in ["YQ=", "Y", "a+_b", "YQ==YQ==", "====", "é"] {
            assert!(put(&format!("{{\"key\":\"{value}\"}}")).is_err(), "{value}");
        }
    }

    #[test]
    fn errors_match_go_protojson() {
        for (value, expected) in [
            (r#"{"key":5}"#, "proto: (line 1:8): invalid value for bytes field key: 5"),
            ("{\n\"value\": \"*\"}", "proto: (line 2:10): invalid value for bytes field value: \"*\""),
            (r#"{"prev_kv":"true"}"#, "proto: (line 1:12): invalid value for bool field prevKv: \"true\""),
            (r#"{"lease":1.5}"#, "proto: (line 1:10): invalid value for int64 field lease: 1.5"),
            (r#"{"lease":{}}"#, "proto: (line 1:10): invalid value for int64 field lease: {"),
            (r#"{"key":"","key":""}"#, "proto: (line 1:11): duplicate field \"key\""),
            ("[]", "proto: syntax error (line 1:1): unexpected token ["),
            ("null", "proto: syntax error (line 1:1): unexpected token null"),
        ] {
            assert_eq!(put(value), Err(expected.to_owned()), "{value}");
        }
        let twice = r#"{"create_request":{},"cancel_request":{}}"#;
        let expected = "proto: (line 1:22): error parsing \"cancel_request\", oneof etcdserverpb.WatchRequest.request_union is already set";
        assert_eq!(encoded::<pb::WatchRequest>("/Watch", twice), Err(expected.to_owned()));
        let list = encoded::<pb::MemberAddRequest>("/MemberAdd", r#"{"peerURLs":"http://a"}"#);
        assert_eq!(list, Err("proto: syntax error (line 1:13): unexpected token \"http://a\"".to_owned()));
    }

    #[test]
    fn nesting_depth_is_limited() {
        let nested = |depth: usize| {
            let open = r#"{"success":[{"request_txn":"#.repeat(depth);
            encoded::<pb::TxnRequest>("/Txn", &format!("{open}{{}}{}", "}]}".repeat(depth)))
        };
        let txn = nested(49).expect("maximum depth is accepted");
        assert_eq!(txn.success.len(), 1);
        assert_eq!(nested(50), Err("proto: exceeded max recursion depth".to_owned()));
    }

    #[test]
    fn zero_values_are_kept_in_oneofs_and_packed_fields() {
        let value = r#"{"create_request":{"key":"YQ==","filters":["NOPUT","NONE",1]}}"#;
        let Some(pb::watch_request::RequestUnion::CreateRequest(create)) =
            encoded::<pb::WatchRequest>("/Watch", value).expect("a watch").request_union
        else {
            panic!("expected a create request");
        };
        assert_eq!(create.filters, [0, 1]);
        let value = r#"{"compare":[{"version":"0","result":"GREATER"}]}"#;
        let txn = encoded::<pb::TxnRequest>("/Txn", value).expect("a transaction");
        assert_eq!(txn.compare[0].target_union, Some(pb::compare::TargetUnion::Version(0)));
    }
}
