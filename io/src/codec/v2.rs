//! Recognizes the v2 store requests with which etcd 3.5 and earlier set member attributes and the cluster version.
//!
//! A WAL that was started by such an etcd and not closed cleanly may still contain them. They are skipped: members
//! publish their attributes at every start, and the version has been set again since. Any other undecodable entry is
//! corruption.

use super::wire::{self, Value};

/// Returns the v2 key that such a request sets, or `None` for any other payload.
pub(super) fn metadata_path(payload: &[u8]) -> Option<&[u8]> {
    let mut method = &b""[..];
    let mut path = &b""[..];
    let mut rest = payload;
    while !rest.is_empty() {
        match wire::field(&mut rest)? {
            (1, Value::Varint(_)) | (4, Value::Bytes(_)) => {}
            (2, Value::Bytes(bytes)) => method = bytes,
            (3, Value::Bytes(bytes)) => path = bytes,
            (1..=4, _) => return None,
            _ => {}
        }
    }
    let member = b"/members/";
    let is_known = if path.windows(member.len()).any(|part| part == member) {
        path.ends_with(b"/attributes")
    } else {
        path.ends_with(b"/version")
    };
    (method == b"PUT" && is_known).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a request as etcd 3.5 did, including fields with zero values.
    fn request(method: &str, path: &str) -> Vec<u8> {
        let field = |tag: u8, text: &str| [&[tag, u8::try_from(text.len()).expect("short")], text.as_bytes()].concat();
        let value = r#"{"name":"a"}"#;
        let rest = [0x28, 0, 0x32, 0, 0x38, 0, 0x48, 0, 0x50, 0, 0x58, 0, 0x60, 0, 0x68, 0, 0x70, 0, 0x80, 1, 0];
        [&[8, 0x87, 1][..], &field(0x12, method), &field(0x1a, path), &field(0x22, value), &rest].concat()
    }

    #[test]
    fn only_v2_attribute_and_version_requests_are_recognized() {
        for (method, path, is_known) in [
            ("PUT", "/0/members/8e9e05c52164694d/attributes", true),
            ("PUT", "/0/version", true),
            ("PUT", "/0/members/8e9e05c52164694d/raftAttributes", false),
            ("PUT", "/0/members/8e9e05c52164694d/version", false),
            ("PUT", "/1/attributes", false),
            ("PUT", "/1/key", false),
            ("DELETE", "/0/version", false),
            ("", "/0/version", false),
        ] {
            let payload = request(method, path);
            assert_eq!(metadata_path(&payload), is_known.then_some(path.as_bytes()), "{method} {path}");
        }
        let encoded = request("PUT", "/0/version");
        assert!(metadata_path(&encoded[..encoded.len() - 1]).is_none(), "truncated");
        assert!(metadata_path(&[&encoded[..], &[0x10, 1]].concat()).is_none(), "the method has the wrong wire type");
        assert!(metadata_path(b"").is_none());
    }
}
