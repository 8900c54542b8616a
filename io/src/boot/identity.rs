//! Computes the IDs and bootstrap entries of a new cluster, exactly as every other member does.
//!
//! Invariant: the same names, URLs and token give the same IDs on every machine. Each initial member writes the
//! bootstrap entries to its own log without coordination, so a one-byte difference would create a different cluster.

use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::membership::Member;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};

use super::options::Members;
use super::url::Url;
use crate::codec::member;

/// A cluster ID. Members compare it before they exchange messages.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ClusterId(pub u64);

/// A member listed in the initial cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct InitialMember {
    pub id: MemberId,
    pub name: String,
    /// Sorted.
    pub peer_urls: Vec<Url>,
}

/// One of the first entries of a new log: the configuration change that adds an initial member. It is considered
/// committed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct BootstrapEntry {
    /// The log index, starting at 1.
    pub index: Index,
    /// Always term 1.
    pub term: Term,
    /// The member that is added as a voter.
    pub member: MemberId,
    /// The member as JSON, used as the context of the configuration change.
    pub context: Vec<u8>,
}

impl core::fmt::Display for ClusterId {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// The ID of an initial member: a hash of its sorted peer URLs and the cluster token.
#[must_use]
pub fn member_id(peer_urls: &[Url], token: &str) -> MemberId {
    let mut texts: Vec<&str> = peer_urls.iter().map(Url::as_str).collect();
    texts.sort_unstable();
    let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    for text in texts {
        hash.update(text.as_bytes());
    }
    hash.update(token.as_bytes());
    MemberId(digest_prefix(hash))
}

/// The ID of a cluster: a hash of its sorted member IDs.
#[must_use]
pub fn cluster_id(members: &[MemberId]) -> ClusterId {
    let mut ids = members.to_vec();
    ids.sort_unstable();
    let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    for id in ids {
        hash.update(&id.0.to_be_bytes());
    }
    ClusterId(digest_prefix(hash))
}

/// The initial members sorted by ID, which is the order of their bootstrap entries.
#[must_use]
pub fn initial_members(members: &Members, token: &str) -> Vec<InitialMember> {
    let mut sorted_members: Vec<InitialMember> = members
        .iter()
        .map(|(name, urls)| InitialMember { id: member_id(urls, token), name: name.clone(), peer_urls: urls.clone() })
        .collect();
    sorted_members.sort_by_key(|member| member.id);
    sorted_members
}

/// The entries that a new log starts with.
#[must_use]
pub fn bootstrap_entries(sorted_members: &[InitialMember]) -> Vec<BootstrapEntry> {
    assert!(sorted_members.is_sorted_by_key(|member| member.id), "initial members must be sorted by ID");
    let mut index = Index::ZERO;
    sorted_members
        .iter()
        .map(|member| {
            index = index.next();
            BootstrapEntry { index, term: Term(1), member: member.id, context: member.context() }
        })
        .collect()
}

impl InitialMember {
    /// The member as the JSON that etcd puts into a configuration change.
    #[must_use]
    pub fn context(&self) -> Vec<u8> {
        member::encode(&Member {
            id: self.id,
            peer_urls: self.peer_urls.iter().map(ToString::to_string).collect(),
            name: self.name.clone(),
            ..Member::default()
        })
    }
}

fn digest_prefix(hash: Context) -> u64 {
    let digest = hash.finish();
    let mut first = [0; 8];
    first.copy_from_slice(&digest.as_ref()[..8]);
    u64::from_be_bytes(first)
}

#[cfg(test)]
mod tests {
    use super::super::options::parse_members;
    use super::*;

    #[test]
    fn default_member_has_etcds_well_known_ids() {
        let members = initial_members(&parse_members("default=http://localhost:2380").unwrap(), "etcd-cluster");
        assert_eq!(members[0].id.to_string(), "8e9e05c52164694d");
        assert_eq!(cluster_id(&[members[0].id]).to_string(), "cdf818194e3a8c32");
    }

    #[test]
    fn ids_do_not_depend_on_the_order_of_urls() {
        let forward = parse_members("a=http://h:1,a=http://h:2").unwrap();
        let reversed = parse_members("a=http://h:2,a=http://h:1").unwrap();
        assert_eq!(initial_members(&forward, "t"), initial_members(&reversed, "t"));
        assert_eq!(cluster_id(&[MemberId(1), MemberId(2)]), cluster_id(&[MemberId(2), MemberId(1)]));
        assert_ne!(member_id(&forward["a"], "t"), member_id(&forward["a"], "u"));
    }

    #[test]
    fn bootstrap_entries_are_sorted_by_id_and_match_etcd_json() {
        // The expected values are what etcd 3.7.3 wrote to its WAL when started with these flags.
        let flag = "b<&>=http://127.0.0.1:34980?x=\u{2028}y,a=http://127.0.0.1:34981";
        let members = initial_members(&parse_members(flag).unwrap(), "t");
        let entries = bootstrap_entries(&members);
        assert_eq!(entries.iter().map(|entry| entry.index.0).collect::<Vec<_>>(), [1, 2]);
        assert!(entries[0].member < entries[1].member);
        let contexts = entries.iter().map(|entry| String::from_utf8(entry.context.clone()).unwrap());
        assert_eq!(
            contexts.collect::<Vec<_>>(),
            [
                r#"{"id":1680545248063905493,"peerURLs":["http://127.0.0.1:34981"],"name":"a"}"#,
                r#"{"id":14013570894839187133,"peerURLs":["http://127.0.0.1:34980?x=\u2028y"],"name":"b\u003c\u0026\u003e"}"#,
            ]
        );
        let ids: Vec<MemberId> = members.iter().map(|member| member.id).collect();
        assert_eq!(cluster_id(&ids).to_string(), "ff6178820a0bf0b0");
    }
}
