//! Encodes members as JSON, byte for byte as Go does, for bucket `members` and for the context of membership changes.

use detcd_core::ids::MemberId;
use detcd_core::membership::Member;
use serde::{Deserialize, Deserializer};

use super::json::go_json;

/// The context of a membership change: a member, or a learner's promotion.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Context {
    pub member: Member,
    /// Whether the change promotes a learner.
    pub is_promote: bool,
}

#[derive(Deserialize)]
struct Json {
    id: u64,
    #[serde(rename = "peerURLs", default, deserialize_with = "null_as_default")]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", default)]
    is_learner: bool,
    #[serde(default)]
    name: String,
    #[serde(rename = "clientURLs", default, deserialize_with = "null_as_default")]
    client_urls: Vec<String>,
    #[serde(rename = "isPromote", default)]
    is_promote: bool,
}

impl From<Json> for Member {
    fn from(json: Json) -> Self {
        Self {
            id: MemberId(json.id),
            peer_urls: json.peer_urls,
            is_learner: json.is_learner,
            name: json.name,
            client_urls: json.client_urls,
        }
    }
}

/// Go writes a nil list as `null`.
fn null_as_default<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Decodes the context of a membership change.
///
/// # Errors
/// The JSON is invalid.
pub fn decode_context(bytes: &[u8]) -> Result<Context, serde_json::Error> {
    let json: Json = serde_json::from_slice(bytes)?;
    let is_promote = json.is_promote;
    Ok(Context { member: json.into(), is_promote })
}

/// Decodes a row of bucket `members`.
///
/// # Errors
/// The JSON is invalid.
pub fn decode(bytes: &[u8]) -> Result<Member, serde_json::Error> {
    Ok(decode_context(bytes)?.member)
}

/// Decodes the member list that a peer returns.
///
/// # Errors
/// The JSON is invalid.
pub fn decode_list(bytes: &[u8]) -> Result<Vec<Member>, serde_json::Error> {
    let branch: Vec<Json> = serde_json::from_slice(bytes)?;
    Ok(branch.into_iter().map(Member::from).collect())
}

/// Encodes `member` with the fields in etcd's order. Empty fields are omitted, except for the peer URLs.
#[must_use]
pub fn encode(member: &Member) -> Vec<u8> {
    let mut text = format!("{{\"id\":{},\"peerURLs\":{}", member.id.0, go_json(&member.peer_urls));
    if member.is_learner {
        text.push_str(",\"isLearner\":true");
    }
    if !member.name.is_empty() {
        text.push_str(",\"name\":");
        text.push_str(&go_json(&member.name));
    }
    if !member.client_urls.is_empty() {
        text.push_str(",\"clientURLs\":");
        text.push_str(&go_json(&member.client_urls));
    }
    text.push('}');
    text.into_bytes()
}

/// Encodes the context of a learner's promotion, as etcd does.
#[must_use]
pub fn encode_promotion(id: MemberId) -> Vec<u8> {
    format!("{{\"id\":{},\"peerURLs\":null,\"isPromote\":true}}", id.0).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_round_trips_through_json() {
        let member = Member {
            id: MemberId(0x8e9e_05c5_2164_694d),
            peer_urls: vec!["http://a&b:1".into()],
            is_learner: true,
            name: "é<\"".into(),
            client_urls: vec!["http://c:2".into(), "http://d:3".into()],
        };
        let bytes = encode(&member);
        assert_eq!(decode(&bytes).expect("valid JSON"), member);
        let text = String::from_utf8(bytes).expect("UTF-8");
        assert!(text.contains(r#""peerURLs":["http://a\u0026b:1"],"isLearner":true,"name":"é\u003c\"""#), "{text}");
    }

    #[test]
    fn promotion_context_decodes_with_null_peer_urls() {
        let context = decode_context(br#"{"id":5,"peerURLs":null,"isPromote":true}"#).expect("etcd's JSON");
        assert!(context.is_promote);
        assert_eq!(context.member.id, MemberId(5));
    }
}
