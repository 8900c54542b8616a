//! Decides by majority which members are corrupt when hashes differ.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::ids::MemberId;

/// A member's hash at the compared revision.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Observation {
    pub member: MemberId,
    pub hash: u32,
    /// The compaction revision that the hash is based on. Hashes with different ones cannot be compared.
    pub compact_revision: i64,
    /// Whether the member is ahead of the leader, which has every committed entry.
    pub is_ahead: bool,
}

/// The result of comparing the members' hashes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Verdict {
    /// All comparable members agree; holds their number.
    Consistent(usize),
    /// A majority agrees, and these members differ from it.
    Corrupt(Vec<MemberId>),
    /// No majority agrees, so the corrupt members are unknown. Holds the members that were compared.
    NoMajority(Vec<MemberId>),
}

/// Compares the local hash with the peers' in a cluster of `members` members.
#[must_use]
pub fn decide(local: Observation, others: &[Observation], members: usize) -> Verdict {
    let mut groups = BTreeMap::<(bool, Option<u32>), Vec<MemberId>>::new();
    for observation in [local].iter().chain(others) {
        let hash = (observation.compact_revision == local.compact_revision).then_some(observation.hash);
        if hash.is_some() || observation.is_ahead {
            groups.entry((observation.is_ahead, hash)).or_default().push(observation.member);
        }
    }
    if groups.len() == 1 {
        return Verdict::Consistent(groups.values().map(Vec::len).sum());
    }
    let majority = groups.iter().find(|(_, group)| members / 2 < group.len()).map(|(key, _)| *key);
    if let Some(majority) = majority {
        groups.remove(&majority);
    }
    let mut ids: Vec<MemberId> = groups.into_values().flatten().collect();
    ids.sort_unstable();
    if majority.is_some() { Verdict::Corrupt(ids) } else { Verdict::NoMajority(ids) }
}

#[cfg(test)]
mod tests {
    use alloc::format;
    use alloc::string::{String, ToString as _};

    use super::*;

    /// One character per member, starting with the local one. A letter is a hash, and upper case means that the member
    /// is ahead. `?` is a hash that cannot be compared, and `-` is no response.
    fn verdict_text(cluster: &str) -> String {
        let mut observations = Vec::new();
        for (index, letter) in cluster.bytes().enumerate().filter(|(_, letter)| *letter != b'-') {
            observations.push(Observation {
                member: MemberId(index as u64 + 1),
                hash: u32::from(letter.to_ascii_lowercase()),
                compact_revision: if letter == b'?' { 7 } else { -1 },
                is_ahead: letter.is_ascii_uppercase(),
            });
        }
        let names = |members: &[MemberId]| members.iter().map(|member| member.0.to_string()).collect::<String>();
        match decide(observations[0], &observations[1..], cluster.len()) {
            Verdict::Consistent(count) => format!("{count} hold the same"),
            Verdict::Corrupt(members) => format!("wrong: {}", names(&members)),
            Verdict::NoMajority(members) => format!("unclear: {}", names(&members)),
        }
    }

    #[test]
    fn minority_is_corrupt_if_majority_agrees() {
        let rows = [
            ("a", "1 hold the same"),
            ("aaa", "3 hold the same"),
            ("aab", "wrong: 3"),
            ("abb", "wrong: 1"),
            ("abc", "unclear: 123"),
            ("ab", "unclear: 12"),
            ("a-b", "unclear: 13"),
            ("aa-", "2 hold the same"),
            ("a?-", "1 hold the same"),
            ("ab?", "unclear: 12"),
            ("aaaab", "wrong: 5"),
            ("aaabc", "wrong: 45"),
            ("aabbc", "unclear: 12345"),
            ("aab--", "unclear: 123"),
            ("aaA", "wrong: 3"),
            ("aAA", "wrong: 1"),
            ("aA", "unclear: 12"),
        ];
        for (cluster, expected) in rows {
            assert_eq!(verdict_text(cluster), expected, "{cluster}");
        }
    }
}
