//! Checks etcd's watch guarantees against the history replayed from the Raft log.
//!
//! - Ordered and unique: revisions only increase.
//! - Atomic: all events of a revision are delivered together.
//! - Reliable: no event between the first revision and the newest delivered one is missing.
//! - Resumable: a watcher that starts at a revision receives every event from there on.
//! - Bookmarkable: a progress notification follows all events up to its revision.
//!
//! In addition, previous values are those of the preceding revision, filters drop only the event types that they name,
//! and nothing is delivered below the start revision.

use detcd_proto::etcdserverpb as pb;
use detcd_proto::mvccpb::{Event, KeyValue};
use prost::Message as _;

use super::model::is_in_range;
use super::rows::{Change, Rows};
use super::{Invariant, Violation};
use crate::record::{WatchRecorder, WatcherHistory};

const PUT: i32 = 0;
const DELETE: i32 = 1;

/// Checks every response that any watcher received. History below the last of `compactions` may be gone.
/// `fragment_bytes` is the fragmentation threshold, if known.
///
/// # Errors
/// The first violation.
pub fn check(
    watches: &WatchRecorder,
    rows: &Rows,
    compactions: &[i64],
    fragment_bytes: Option<usize>,
) -> Result<(), Violation> {
    let record = watches.record();
    record.watchers.iter().try_for_each(|watched| WatcherChecker::new(watched, rows, compactions).check())?;
    if let Some(limit) = fragment_bytes {
        record.watchers.iter().try_for_each(|watched| check_fragments(watched, limit))?;
    }
    match record.finished.iter().find(|(_, has_seen)| !*has_seen) {
        Some((client, _)) => {
            let message = format!("watcher {client} did not receive all events after all faults were healed");
            Err(Violation::new(Invariant::Watch, message))
        }
        None => Ok(()),
    }
}

/// Checks that fragments are as large as allowed: one with several events stays below the limit, and adding the next
/// event would have reached it.
///
/// # Errors
/// The first response that is fragmented incorrectly.
pub fn check_fragments(watched: &WatcherHistory, limit: usize) -> Result<(), Violation> {
    let violation = |response: &pb::WatchResponse, reason: &str| {
        let message =
            format!("watcher {} of {:?}: {reason} of {limit} bytes: {response:?}", watched.client, watched.request);
        Err(Violation::new(Invariant::Watch, message))
    };
    let mut fragment: Option<&pb::WatchResponse> = None;
    for response in &watched.responses {
        if response.fragment && !watched.request.fragment {
            return violation(response, "fragmented without being requested, with a limit");
        }
        if watched.request.fragment && response.events.len() > 1 && limit <= response.encoded_len() {
            return violation(response, "a response with several events reaches the limit");
        }
        if let (Some(fragment), Some(next)) = (fragment, response.events.first()) {
            let event_len = next.encoded_len();
            let added_len = 1 + prost::length_delimiter_len(event_len) + event_len;
            if fragment.encoded_len() + added_len < limit {
                return violation(fragment, "fragmented below the limit");
            }
        }
        fragment = Some(response).filter(|response| response.fragment);
    }
    Ok(())
}

/// Checks one watcher on one stream.
struct WatcherChecker<'a> {
    watched: &'a WatcherHistory,
    compactions: &'a [i64],
    /// The events that the watcher must still receive, in order.
    expected: std::iter::Peekable<Box<dyn Iterator<Item = ExpectedEvent> + 'a>>,
    /// The revision up to which all events were delivered.
    delivered: i64,
}

impl<'a> WatcherChecker<'a> {
    fn new(watched: &'a WatcherHistory, rows: &'a Rows, compactions: &'a [i64]) -> Self {
        let expected = expected_events(watched, rows, compactions);
        Self { watched, compactions, expected: expected.peekable(), delivered: watched.start_revision() - 1 }
    }

    /// The next expected event at or below `revision`. Skips events that compaction may have removed.
    fn peek_up_to(&mut self, revision: i64) -> Option<&ExpectedEvent> {
        while self
            .expected
            .next_if(|expected| expected.may_be_compacted && mod_revision(&expected.event) <= revision)
            .is_some()
        {}
        self.expected.peek().filter(|expected| mod_revision(&expected.event) <= revision)
    }

    /// Consumes and returns the expected event that `event` must match.
    fn take_expected(&mut self, event: &Event) -> Option<Event> {
        loop {
            let expected = self.expected.next()?;
            if self.matches_expected(event, &expected.event) || !expected.may_be_compacted {
                return Some(expected.event);
            }
        }
    }

    fn check(mut self) -> Result<(), Violation> {
        let mut is_continuation = false;
        let mut responses = self.watched.responses.iter();
        for response in &mut responses {
            if response.canceled && response.compact_revision == 0 {
                // The client cancelled the watcher.
                return self.check_no_more_responses(responses);
            }
            if response.canceled {
                if response.compact_revision <= self.delivered {
                    return Err(self.violation(response, "was cancelled by a compaction that does not affect it"));
                }
                // The client resumes from the reported revision, so a wrong one would lose the events in between.
                if self.compactions.binary_search(&response.compact_revision).is_err() {
                    return Err(self.violation(response, "was cancelled by a compaction that never happened"));
                }
                // The client then cancels the watcher, and the server confirms that.
                let is_confirmed = |response: &&pb::WatchResponse| response.canceled && response.compact_revision == 0;
                responses.as_slice().first().filter(is_confirmed).and_then(|_| responses.next());
                return self.check_no_more_responses(responses);
            }
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            if response.events.is_empty() {
                self.check_progress(response, revision)?;
                continue;
            }
            self.check_events(response, revision, is_continuation)?;
            is_continuation = response.fragment;
        }
        Ok(())
    }

    /// A cancelled watcher must receive no further responses (etcd issue 22294).
    fn check_no_more_responses(&self, mut responses: std::slice::Iter<'_, pb::WatchResponse>) -> Result<(), Violation> {
        responses.next().map_or(Ok(()), |response| Err(self.violation(response, "got a response after cancellation")))
    }

    /// Checks a progress notification: no event up to its revision is pending, and it is not below the start revision.
    fn check_progress(&mut self, response: &pb::WatchResponse, revision: i64) -> Result<(), Violation> {
        if revision < self.watched.request.start_revision {
            return Err(self.violation(response, "got a progress notification below its start revision"));
        }
        if self.peek_up_to(revision).is_some() {
            return Err(self.violation(response, "got a progress notification ahead of pending events"));
        }
        self.delivered = self.delivered.max(revision);
        Ok(())
    }

    fn check_events(
        &mut self,
        response: &pb::WatchResponse,
        revision: i64,
        is_continuation: bool,
    ) -> Result<(), Violation> {
        let first = response.events.first().map_or(0, mod_revision);
        if first <= self.delivered && !is_continuation {
            return Err(self.violation(response, "got a revision twice, or split across responses"));
        }
        for event in &response.events {
            let Some(expected) = self.take_expected(event) else {
                return Err(self.violation(response, "got an event that never happened"));
            };
            if !self.matches_expected(event, &expected) {
                return Err(self.violation(response, &format!("got {event:?}, expected {expected:?}")));
            }
            self.delivered = mod_revision(event);
        }
        if revision < self.delivered {
            return Err(self.violation(response, "got an event newer than the header revision"));
        }
        if !response.fragment && self.peek_up_to(self.delivered).is_some() {
            return Err(self.violation(response, "got only part of a revision"));
        }
        Ok(())
    }

    /// Whether `event` is the expected one. Its previous value may be missing only if it was compacted.
    fn matches_expected(&self, event: &Event, expected: &Event) -> bool {
        let is_compacted = self.compactions.last().is_some_and(|compacted| mod_revision(expected) - 1 < *compacted);
        let same_prev = event.prev_kv == expected.prev_kv || event.prev_kv.is_none() && is_compacted;
        event.r#type == expected.r#type && event.kv == expected.kv && same_prev
    }

    fn violation(&self, response: &pb::WatchResponse, reason: &str) -> Violation {
        let WatcherHistory { client, request, .. } = self.watched;
        let delivered = self.delivered;
        Violation::new(
            Invariant::Watch,
            format!("watcher {client} of {request:?}, delivered up to {delivered}: {reason}: {response:?}"),
        )
        .with_revision(response.events.first().map_or(delivered, mod_revision))
    }
}

fn mod_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// An expected event, and whether a compaction at its own revision may have removed it.
struct ExpectedEvent {
    event: Event,
    may_be_compacted: bool,
}

/// All events that match the watcher, from its first revision on.
fn expected_events<'a>(
    watched: &'a WatcherHistory,
    rows: &'a Rows,
    compactions: &'a [i64],
) -> Box<dyn Iterator<Item = ExpectedEvent> + 'a> {
    let request = &watched.request;
    let changes = rows.changes.range(watched.start_revision()..);
    let changes = changes.flat_map(|(revision, revision_changes)| {
        (0..revision_changes.len()).map(move |index| (*revision, revision_changes, index))
    });
    Box::new(changes.filter_map(|(revision, revision_changes, index)| {
        let (kind, kv) = match &revision_changes[index] {
            Change::Put(kv) => (PUT, kv.clone()),
            Change::Delete(key) => {
                (DELETE, KeyValue { key: key.clone(), mod_revision: revision, ..KeyValue::default() })
            }
        };
        // A filter has the same numeric value as the event type that it drops.
        if !is_in_range(&kv.key, &request.key, &request.range_end) || request.filters.contains(&kind) {
            return None;
        }
        let is_creation = kind == PUT && kv.create_revision == kv.mod_revision;
        let prev_kv = if request.prev_kv && !is_creation { rows.at(&kv.key, revision - 1).cloned() } else { None };
        let may_be_compacted = compactions.binary_search(&revision).is_ok() && is_overwritten(revision_changes, index);
        Some(ExpectedEvent { event: Event { r#type: kind, kv: Some(kv), prev_kv }, may_be_compacted })
    }))
}

/// Whether the same revision changes the key again without having deleted it. Such a change does not survive a
/// compaction at that revision.
fn is_overwritten(changes: &[Change], index: usize) -> bool {
    let key_of = |change: &Change| match change {
        Change::Put(kv) => kv.key.clone(),
        Change::Delete(key) => key.clone(),
    };
    let changed_key = key_of(&changes[index]);
    let is_deleted =
        changes[..=index].iter().any(|change| matches!(change, Change::Delete(deleted) if *deleted == changed_key));
    !is_deleted && changes[index + 1..].iter().any(|change| key_of(change) == changed_key)
}
