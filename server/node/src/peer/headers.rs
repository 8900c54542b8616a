//! Builds and validates the headers of requests between peers.
//!
//! The checks run in etcd's order: versions first, then the cluster ID. An unparsable version closes the connection
//! without a response.

use axum::http::HeaderMap;
use axum::http::header::{HeaderName, HeaderValue, USER_AGENT};
use axum::http::request::Builder;
use detcd_common::program::VERSION;
use detcd_core::ids::MemberId;
use detcd_core::membership::Version;
use detcd_io::copier::Format;
use detcd_io::peer::{Capabilities, PeerProgram};

pub(super) const CLUSTER: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
pub(super) const SERVER_VERSION: HeaderName = HeaderName::from_static("x-server-version");
pub(super) const FROM: HeaderName = HeaderName::from_static("x-server-from");
pub(super) const TO: HeaderName = HeaderName::from_static("x-raft-to");
pub(super) const PEER_URLS: HeaderName = HeaderName::from_static("x-peerurls");
const CLUSTER_VERSION_MIN: HeaderName = HeaderName::from_static("x-min-cluster-version");
/// detcd extension: the snapshot formats that the sender accepts besides etcd's database file.
const SNAPSHOT_FORMAT: HeaderName = HeaderName::from_static("x-detcd-snapshot-format");
const ROWS: &str = "rows";
/// detcd extension: present in the stream requests of a member that supports fast failover.
pub(super) const FAST_FAILOVER: HeaderName = HeaderName::from_static("x-detcd-fast-failover");
/// detcd extension: present in a posted message or a stream response if its recipient has published its attributes.
pub(super) const RECIPIENT_STARTED: HeaderName = HeaderName::from_static("x-detcd-recipient-started");

/// The oldest supported peer version.
const VERSION_MIN: &str = "3.0.0";
/// The version implied by a missing header. Members of that version did not send one.
const VERSION_ABSENT: &str = "2.0.0";

/// Why a peer's request is rejected.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum HandshakeError {
    /// A version header cannot be parsed. The connection is closed.
    MalformedVersion,
    /// One of the two members is too old for the other.
    Incompatible,
    ClusterIdMismatch,
}

impl HandshakeError {
    /// The response body, or `None` if no response is sent.
    pub(super) const fn text(self) -> Option<&'static str> {
        match self {
            Self::MalformedVersion => None,
            Self::Incompatible => Some("incompatible version\n"),
            Self::ClusterIdMismatch => Some("cluster ID mismatch\n"),
        }
    }
}

/// Checks that a request comes from a compatible member of `cluster`.
pub(super) fn check(headers: &HeaderMap, cluster: u64) -> Result<(), HandshakeError> {
    let (remote, min_version) = (version(headers, &SERVER_VERSION)?, version(headers, &CLUSTER_VERSION_MIN)?);
    let ours = |text| parse_version(text).expect("our own version");
    if remote < ours(VERSION_MIN) || ours(VERSION) < min_version {
        return Err(HandshakeError::Incompatible);
    }
    if text(headers, &CLUSTER) == Some(&format!("{cluster:x}")) {
        Ok(())
    } else {
        Err(HandshakeError::ClusterIdMismatch)
    }
}

/// Whether a response comes from a version that supports streams.
pub(super) fn supports_streams(headers: &HeaderMap) -> bool {
    version(headers, &SERVER_VERSION).is_ok_and(|(major, minor)| (2, 1) <= (major, minor))
}

/// The major and minor version in a header.
fn version(headers: &HeaderMap, name: &HeaderName) -> Result<(u64, u64), HandshakeError> {
    let text = match headers.get(name) {
        None => VERSION_ABSENT,
        Some(value) if value.is_empty() => VERSION_ABSENT,
        Some(value) => value.to_str().map_err(|_| HandshakeError::MalformedVersion)?,
    };
    parse_version(text).ok_or(HandshakeError::MalformedVersion)
}

/// The major and minor version of `x.y.z`, `x.y.z-prerelease` or `x.y.z+build`.
fn parse_version(text: &str) -> Option<(u64, u64)> {
    let (text, build) = text.split_once('+').unwrap_or((text, ""));
    let (numbers, prerelease) = text.split_once('-').unwrap_or((text, ""));
    let is_identifier = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    let numbers = Version::parse(numbers).filter(|_| is_identifier(build) && is_identifier(prerelease))?;
    Some((numbers.major, numbers.minor))
}

/// A header's value, if it is present and valid text.
pub(super) fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// Parses a hexadecimal member ID.
pub(super) fn parse_id(text: &str) -> Option<MemberId> {
    let is_hex = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_hex { u64::from_str_radix(text, 16).ok().map(MemberId) } else { None }
}

/// Formats a member or cluster ID as a header value.
pub(super) fn id_value(id: u64) -> HeaderValue {
    HeaderValue::from_str(&format!("{id:x}")).expect("hexadecimal digits")
}

/// Adds the headers that identify `member` as the sender.
pub(super) fn add_identity(request: Builder, member: MemberId, cluster: u64, peer_urls: &HeaderValue) -> Builder {
    request
        .header(FROM, id_value(member.0))
        .header(SERVER_VERSION, HeaderValue::from_static(VERSION))
        .header(CLUSTER_VERSION_MIN, HeaderValue::from_static(VERSION_MIN))
        .header(CLUSTER, id_value(cluster))
        .header(PEER_URLS, peer_urls.clone())
        .header(SNAPSHOT_FORMAT, HeaderValue::from_static(ROWS))
}

/// Whether a request comes from etcd, which sends Go's user agent. No detcd release sends one.
pub(super) fn is_from_etcd(headers: &HeaderMap) -> bool {
    text(headers, &USER_AGENT).is_some_and(|agent| agent.starts_with("Go-http-"))
}

/// What the sender of a stream request announces.
pub(super) fn capabilities(headers: &HeaderMap) -> Capabilities {
    let program = if is_from_etcd(headers) { PeerProgram::Etcd } else { PeerProgram::Detcd };
    Capabilities { program, has_fast_failover: headers.contains_key(FAST_FAILOVER) }
}

/// The snapshot format to use for the sender of a request.
pub(super) fn snapshot_format(headers: &HeaderMap) -> Format {
    let accepts_rows =
        text(headers, &SNAPSHOT_FORMAT).is_some_and(|list| list.split(',').any(|item| item.trim() == ROWS));
    if accepts_rows { Format::Rows } else { Format::Bbolt }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(version: &str, min_version: &str, cluster: &str) -> HeaderMap {
        let pairs = [(SERVER_VERSION, version), (CLUSTER_VERSION_MIN, min_version), (CLUSTER, cluster)];
        let present = pairs.into_iter().filter(|(_, text)| *text != "absent");
        present.map(|(name, text)| (name, HeaderValue::from_bytes(text.as_bytes()).unwrap())).collect()
    }

    #[test]
    fn checks_run_in_order_syntax_version_cluster_id() {
        let check = |version, min_version, cluster| check(&headers(version, min_version, cluster), 0xab);
        assert_eq!(check("3.7.5", "3.0.0", "ab"), Ok(()));
        assert_eq!(check("3.0.0-rc.1+build", "3.7.9", "ab"), Ok(()));
        assert_eq!(check("4.0.0", "absent", "ab"), Ok(()));
        assert_eq!(check("2.3.8", "2.0.0", "0"), Err(HandshakeError::Incompatible));
        assert_eq!(check("absent", "absent", "ab"), Err(HandshakeError::Incompatible));
        assert_eq!(check("3.8.0", "3.8.0", "0"), Err(HandshakeError::Incompatible));
        assert_eq!(check("3.7.5", "3.0.0", "0ab"), Err(HandshakeError::ClusterIdMismatch));
        assert_eq!(check("3.7.5", "3.0.0", "AB"), Err(HandshakeError::ClusterIdMismatch));
        assert_eq!(check("3.7.5", "3.0.0", "absent"), Err(HandshakeError::ClusterIdMismatch));
        for malformed in ["3.7", "3.7.5.1", "v3.7.5", "3.7.x", "3.7.5-é", "3.-1.0", "3.7.5-a_b"] {
            assert_eq!(check(malformed, "3.0.0", "0"), Err(HandshakeError::MalformedVersion), "{malformed}");
            assert_eq!(check("2.0.0", malformed, "0"), Err(HandshakeError::MalformedVersion), "{malformed}");
        }
    }

    #[test]
    fn member_ids_must_be_plain_hex() {
        assert_eq!(parse_id("8e9e05c52164694d"), Some(MemberId(0x8e9e_05c5_2164_694d)));
        assert_eq!(parse_id("00000000000000000A"), Some(MemberId(10)));
        for text in ["", "+1", "-1", "0x1", "g", "1 ", "10000000000000000"] {
            assert_eq!(parse_id(text), None, "{text}");
        }
    }
}
