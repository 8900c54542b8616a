//! Mirrors each member's Raft log, and checks log matching as it changes.

use detcd_core::ids::Index;
use detcd_core::raft::{Entry, EntryKind, LogPosition, Raft};

use super::Inner;

impl Inner {
    /// Updates the recorded copy of a member's log. If entries were removed or overwritten, returns the last retained
    /// index and the previous last index.
    pub(super) fn sync_log(&mut self, raft: &Raft) -> Result<Option<(Index, Index)>, String> {
        let (log, last) = (raft.log(), raft.last());
        let state = self.members.get_mut(&raft.id()).expect("member is registered");
        // A snapshot replaces a log that is too short or has a different entry at the snapshot's position.
        let base = log.base();
        if state.is_new() || state.base.index < base.index && state.term_at(base.index) != Some(base.term) {
            let committed = base.index.0.checked_sub(1).and_then(|offset| self.committed_digests.get(offset as usize));
            if base != LogPosition::ZERO && self.digests.get(&base).is_none_or(|(digest, _)| Some(digest) != committed)
            {
                return Err(format!("its log begins at {base}, which nobody committed"));
            }
            state.log.clear();
            state.conf_changes.clear();
            state.base = base;
        }
        while state.conf_changes.front().is_some_and(|index| *index <= log.base().index) {
            state.conf_changes.pop_front();
        }
        while state.base.index < log.base().index {
            let (term, _) = state.log.pop_front().expect("the base is within the log");
            state.base = LogPosition::new(state.base.index.next(), term);
        }
        let previous_last = state.last_index();
        let mut matched = previous_last.min(last.index);
        while state.base.index < matched && log.term_at(matched) != state.term_at(matched) {
            matched = Index(matched.0 - 1);
        }
        if matched < state.commit {
            return Err(format!("{} is committed, and its log changes after {matched}", state.commit));
        }
        let retained = matched;
        state.log.truncate(matched.distance_from(state.base.index) as usize);
        while state.conf_changes.back().is_some_and(|index| matched < *index) {
            state.conf_changes.pop_back();
        }
        let mut digest = match state.log.back() {
            Some((_, digest)) => *digest,
            None => self.digests.get(&state.base).map_or(0, |(digest, _)| *digest),
        };
        while matched < last.index {
            matched = matched.next();
            let evicted = || Some(&self.digests.get(&LogPosition::new(matched, log.term_at(matched)?))?.1);
            // A deposed leader can append entries and overwrite them between two observations. If a crash loses the
            // overwrite, the entries come back, already evicted from memory. Their payload is unknown, so the replay
            // fails if one is ever committed.
            let unobserved = || {
                let term = log.term_at(matched)?;
                let was_leader =
                    self.leaderships.iter().any(|leadership| leadership.term == term && leadership.member == raft.id());
                was_leader.then(|| Entry {
                    term,
                    index: matched,
                    kind: EntryKind::Normal,
                    payload: bytes::Bytes::new(),
                })
            };
            let entry = log.entry(matched).or_else(evicted).cloned().or_else(unobserved).ok_or("its log has a gap")?;
            digest = chain_digest(digest, &entry);
            if self.digests.entry(entry.mark()).or_insert_with(|| (digest, entry.clone())).0 != digest {
                return Err(format!("another log holds {} and something else there or before", entry.mark()));
            }
            state.log.push_back((entry.term, digest));
            if entry.kind != EntryKind::Normal {
                state.conf_changes.push_back(matched);
            }
        }
        Ok((retained < previous_last).then_some((retained, previous_last)))
    }
}

/// Chains an entry onto the digest of all preceding entries.
fn chain_digest(previous: u64, entry: &Entry) -> u64 {
    const PRIME: u64 = 0x0100_0000_01b3;
    let kind = match entry.kind {
        EntryKind::Normal => 0,
        EntryKind::ConfChange => 1,
        EntryKind::ConfChangeV2 => 2,
    };
    let fields = [entry.term.0, entry.index.0, kind, u64::from(crc32c::crc32c(&entry.payload))];
    fields.into_iter().fold(previous, |digest, field| (digest ^ field).wrapping_mul(PRIME).rotate_left(29))
}
