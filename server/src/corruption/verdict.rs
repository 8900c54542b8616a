//! Decides by majority which members are corrupt when hashes differ.

use std::collections::BTreeMap;

use detcd_core::ids::MemberId;

/// A member's hash at the compared revision.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Seen {
    pub member: MemberId,
    pub hash: u32,
    /// The compaction revision that the hash is based on. Hashes with different ones cannot be compared.
    pub compacted: i64,
    /// Whether the member is ahead of the leader, which has every committed entry.
    pub is_ahead: bool,
}

/// The result of comparing the members' hashes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Verdict {
    /// All comparable members agree; holds their number.
    Same(usize),
    /// A majority agrees, and these members differ from it.
    Wrong(Vec<MemberId>),
    /// No majority agrees, so the corrupt members are unknown. Holds the members that were compared.
    Unclear(Vec<MemberId>),
}

/// Compares the local hash with the peers' in a cluster of `members` members.
#[must_use]
pub fn judge(own: Seen, others: &[Seen], members: usize) -> Verdict {
    let mut alike = BTreeMap::<(bool, Option<u32>), Vec<MemberId>>::new();
    for seen in [own].iter().chain(others) {
        let hash = Some(seen.hash).filter(|_| seen.compacted == own.compacted);
        if hash.is_some() || seen.is_ahead {
            alike.entry((seen.is_ahead, hash)).or_default().push(seen.member);
        }
    }
    if alike.len() == 1 {
        return Verdict::Same(alike.values().map(Vec::len).sum());
    }
    let most = alike.iter().find(|(_, alike)| members / 2 < alike.len()).map(|(what, _)| *what);
    if let Some(most) = most {
        alike.remove(&most);
    }
    let mut named: Vec<MemberId> = alike.into_values().flatten().collect();
    named.sort_unstable();
    if most.is_some() { Verdict::Wrong(named) } else { Verdict::Unclear(named) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One character per member, starting with the local one. A letter is a hash, and upper case means that the member
    /// is ahead. `?` is a hash that cannot be compared, and `-` is no response.
    fn judged(cluster: &str) -> String {
        let mut seen = Vec::new();
        for (place, letter) in cluster.bytes().enumerate().filter(|(_, letter)| *letter != b'-') {
            seen.push(Seen {
                member: MemberId(place as u64 + 1),
                hash: u32::from(letter.to_ascii_lowercase()),
                compacted: if letter == b'?' { 7 } else { -1 },
                is_ahead: letter.is_ascii_uppercase(),
            });
        }
        let names = |members: &[MemberId]| members.iter().map(|member| member.0.to_string()).collect::<String>();
        match judge(seen[0], &seen[1..], cluster.len()) {
            Verdict::Same(count) => format!("{count} hold the same"),
            Verdict::Wrong(members) => format!("wrong: {}", names(&members)),
            Verdict::Unclear(members) => format!("unclear: {}", names(&members)),
        }
    }

    #[test]
    fn the_few_are_wrong_where_most_hold_the_same() {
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
            assert_eq!(judged(cluster), expected, "{cluster}");
        }
    }
}
