//! Who is wrong when members hold different data: the few, where most hold the same.

use std::collections::BTreeMap;

use detcd_core::ids::MemberId;

/// What a member holds at the compared revision.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Seen {
    /// The member.
    pub member: MemberId,
    /// The hash of its keys.
    pub hash: u32,
    /// The last compaction that the hash takes into account. Hashes after different ones cannot be compared.
    pub compacted: i64,
    /// Whether it knows more than the leader, which has everything that is committed.
    pub is_ahead: bool,
}

/// What a comparison came to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Verdict {
    /// All that could be compared hold the same: this many.
    Same(usize),
    /// More than half of the members hold the same, but these do not.
    Wrong(Vec<MemberId>),
    /// No more than half hold the same, so that nobody can say who is wrong. These were compared.
    Unclear(Vec<MemberId>),
}

/// Compares what this member holds with what others hold, of a cluster of so many.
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

    /// Members by their letters: a capital one is ahead, `?` holds what cannot be compared, and `-` did not answer. The first one is this member.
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
