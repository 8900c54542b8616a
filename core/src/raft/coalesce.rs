//! Merges consecutive messages to the same member.
//!
//! Raft emits effects per input, so a batch of a hundred proposals yields a hundred appends to each member. The host
//! executes a batch's effects together, so contiguous appends can be sent as one, and acknowledgements reduced to the
//! latest. Invariant: no other message to the same member is overtaken, and a merged message has the same effect as the
//! originals delivered in sequence.

use alloc::vec::Vec;

use super::effect::{Effect, Effects};
use super::entry::Entry;
use super::message::Message;
use crate::ids::{Index, MemberId};

/// The last message to a member: its position among the effects, and the entry bytes that it carries so far.
struct LastMessage {
    to: MemberId,
    at: usize,
    bytes: u64,
}

/// Merges consecutive messages to the same member, up to `bytes_max` of entries per message.
pub fn coalesce(effects: &mut Effects, bytes_max: u64) {
    if effects.iter().filter(|effect| matches!(effect, Effect::Send { .. })).count() < 2 {
        return;
    }
    let mut last_messages: Vec<LastMessage> = Vec::new();
    let mut merged = Effects::with_capacity(effects.len());
    for effect in effects.drain(..) {
        let Effect::Send { to, message } = effect else {
            merged.push(effect);
            continue;
        };
        let bytes = size(&message);
        let at = merged.len();
        let Some(last) = last_messages.iter_mut().find(|entry| entry.to == to) else {
            last_messages.push(LastMessage { to, at, bytes });
            merged.push(Effect::Send { to, message });
            continue;
        };
        let Effect::Send { message: earlier, .. } = &mut merged[last.at] else {
            unreachable!("the recorded position holds a message")
        };
        let fits = last.bytes + bytes <= bytes_max;
        match if fits { try_merge(earlier, message) } else { Err(message) } {
            Ok(()) => last.bytes += bytes,
            Err(message) => {
                (last.at, last.bytes) = (at, bytes);
                merged.push(Effect::Send { to, message });
            }
        }
    }
    *effects = merged;
}

/// The entry bytes in a message.
fn size(message: &Message) -> u64 {
    match message {
        Message::Append { entries, .. } => entries.iter().map(Entry::size).sum(),
        Message::Propose { proposals } => proposals.iter().map(|proposal| proposal.payload.len() as u64).sum(),
        _ => 0,
    }
}

/// Merges `later` into `earlier`, or returns it if they cannot be merged.
fn try_merge(earlier: &mut Message, later: Message) -> Result<(), Message> {
    match (&mut *earlier, later) {
        (
            Message::Append { term, previous, entries, commit },
            Message::Append { term: later_term, previous: later_previous, entries: more, commit: later_commit },
        ) if *term == later_term && entries.last().map_or(*previous, Entry::mark) == later_previous => {
            entries.extend(more);
            *commit = later_commit;
            Ok(())
        }
        (Message::Propose { proposals }, Message::Propose { proposals: more }) => {
            proposals.extend(more);
            Ok(())
        }
        (Message::AppendAccepted { term, index }, Message::AppendAccepted { term: later_term, index: later_index })
            if *term == later_term && Index::ZERO < *index && *index <= later_index =>
        {
            *index = later_index;
            Ok(())
        }
        (_, later) => Err(later),
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use bytes::Bytes;

    use super::super::entry::{EntryKind, LogPosition};
    use super::super::message::Proposal;
    use super::*;
    use crate::ids::{Term, Ticket};
    use crate::raft::{Refusal, Sync, Write};

    const PEER_A: MemberId = MemberId(2);
    const PEER_B: MemberId = MemberId(3);

    fn append(previous: u64, entries: u64, commit: u64) -> Message {
        let entry = |i| Entry {
            term: Term(2),
            index: Index(previous + i),
            kind: EntryKind::Normal,
            payload: Bytes::from_static(b"0123456789"),
        };
        Message::Append {
            term: Term(2),
            previous: LogPosition::new(Index(previous), Term(2)),
            entries: (1..=entries).map(entry).collect(),
            commit: Index(commit),
        }
    }

    fn accepted(index: u64) -> Message {
        Message::AppendAccepted { term: Term(2), index: Index(index) }
    }

    fn propose(payloads: &[&'static str]) -> Message {
        let proposal = |payload: &&'static str| Proposal {
            kind: EntryKind::Normal,
            payload: Bytes::from_static(payload.as_bytes()),
        };
        Message::Propose { proposals: payloads.iter().map(proposal).collect() }
    }

    fn coalesced(messages: Vec<(MemberId, Message)>) -> Vec<(MemberId, Message)> {
        let mut effects = messages.into_iter().map(|(to, message)| Effect::Send { to, message }).collect();
        coalesce(&mut effects, 1 << 20);
        let sent = |effect| match effect {
            Effect::Send { to, message } => (to, message),
            other => panic!("{other:?}"),
        };
        effects.into_iter().map(sent).collect()
    }

    #[test]
    fn contiguous_appends_merge_with_latest_commit() {
        let messages = vec![
            (PEER_A, append(4, 1, 3)),
            (PEER_B, append(4, 1, 3)),
            (PEER_A, append(5, 2, 3)),
            (PEER_A, append(7, 0, 5)),
            (PEER_B, append(5, 2, 3)),
        ];
        assert_eq!(coalesced(messages), [(PEER_A, append(4, 3, 5)), (PEER_B, append(4, 3, 3))]);
    }

    #[test]
    fn appends_with_gap_overlap_or_other_term_are_not_merged() {
        let other_term = |message| match message {
            Message::Append { previous, entries, commit, .. } => {
                Message::Append { term: Term(3), previous, entries, commit }
            }
            other => other,
        };
        for later in [append(6, 1, 3), append(4, 2, 3), other_term(append(5, 1, 3))] {
            let messages = vec![(PEER_A, append(4, 1, 3)), (PEER_A, later)];
            assert_eq!(coalesced(messages.clone()), messages);
        }
    }

    #[test]
    fn merging_does_not_overtake_other_messages() {
        let heartbeat = Message::Heartbeat { term: Term(2), commit: Index(3), context: Bytes::new() };
        let messages =
            vec![(PEER_A, append(4, 1, 3)), (PEER_A, heartbeat), (PEER_A, append(5, 1, 3)), (PEER_A, append(6, 1, 3))];
        let [first, second, ..] = messages.clone().try_into().map(|messages: [_; 4]| messages).expect("four");
        assert_eq!(coalesced(messages), [first, second, (PEER_A, append(5, 2, 3))]);
    }

    #[test]
    fn acknowledgements_merge_to_latest_unless_term_only() {
        let messages = vec![(PEER_A, accepted(3)), (PEER_A, accepted(5)), (PEER_A, accepted(5))];
        assert_eq!(coalesced(messages), [(PEER_A, accepted(5))]);
        for messages in [[accepted(0), accepted(5)], [accepted(5), accepted(3)]] {
            let messages: Vec<_> = messages.map(|message| (PEER_A, message)).into();
            assert_eq!(coalesced(messages.clone()), messages);
        }
    }

    #[test]
    fn proposals_merge_in_order() {
        let messages = vec![(PEER_A, propose(&["a"])), (PEER_A, propose(&["b", "c"])), (PEER_A, propose(&["a"]))];
        assert_eq!(coalesced(messages), [(PEER_A, propose(&["a", "b", "c", "a"]))]);
    }

    #[test]
    fn merged_message_respects_size_limit() {
        let entry_size = size(&append(0, 1, 0));
        let mut effects: Effects = (0..5).map(|i| Effect::Send { to: PEER_A, message: append(i, 1, 0) }).collect();
        coalesce(&mut effects, entry_size * 2);
        let expected = [append(0, 2, 0), append(2, 2, 0), append(4, 1, 0)];
        assert_eq!(effects, expected.map(|message| Effect::Send { to: PEER_A, message }));
    }

    #[test]
    fn other_effects_keep_their_order() {
        let write =
            || Effect::Append(Write { snapshot: None, entries: vec![], hard_state: None, sync: Sync::NotNeeded });
        let refused = || Effect::Refused { ticket: Ticket(1), why: Refusal::NoLeader };
        let send = |message| Effect::Send { to: PEER_A, message };
        let mut effects = vec![write(), send(append(0, 1, 0)), refused(), send(append(1, 1, 0)), write()];
        coalesce(&mut effects, 1 << 20);
        assert_eq!(effects, [write(), send(append(0, 2, 0)), refused(), write()]);
    }
}
