//! Builds the JSON data that the report's script draws: lists of events, each within a byte budget.
//!
//! Times are microseconds of virtual time. When a list exceeds its budget, the items closest to the violation are kept.
//! Heartbeats are dropped first.

use std::collections::{BTreeMap, BTreeSet};

use super::suspects::Suspect;
use super::{FOCUS_MAX, FOCUS_MIN, ReportInput, truncate};
use crate::record::timeline::{TimelineEntry, TraceEvent};
use crate::report::json::{Object, list, text};

/// Byte budget of each list. Together with the page header, they stay below the page size limit.
const MESSAGES_BYTES: usize = 3 << 20;
const OPERATIONS_BYTES: usize = 2 << 20;
const NOTES_BYTES: usize = 1 << 20;
const STAGES_BYTES: usize = 256 << 10;
/// Maximum length of a text, in characters.
const TEXT_MAX: usize = 120;
const OPERATION_TEXT_MAX: usize = 400;
/// Multiplier on a heartbeat's distance from the violation, so that heartbeats are dropped first.
const HEARTBEAT_WEIGHT: u64 = 8;

/// An operation as recorded in the timeline.
#[derive(Clone, Debug)]
struct OperationSpan {
    client: u64,
    sent_at: u64,
    completed_at: Option<u64>,
    request: String,
    outcome: String,
}

/// A peer message as recorded in the timeline.
#[derive(Clone, Debug)]
struct MessageSpan {
    sent: u64,
    from: usize,
    to: usize,
    text: String,
    ends: Vec<(u64, &'static str)>,
}

/// A list of JSON items, each with its distance in time from the violation.
#[derive(Debug, Default)]
struct BoundedList {
    items: Vec<(u64, String)>,
    omitted: usize,
}

/// All data that the diagram draws.
#[derive(Debug)]
pub(super) struct DiagramData {
    pub(super) members: usize,
    pub(super) clients: BTreeSet<u64>,
    operations: BTreeMap<u64, OperationSpan>,
    /// Time of the violation, if any.
    violation_at: Option<u64>,
    focus: (u64, u64),
    end: u64,
    /// The event lists, by JSON key.
    lists: Vec<(&'static str, BoundedList)>,
    suspects: String,
    /// Maps the hex member IDs that appear in texts to short names such as `m0`.
    names: BTreeMap<String, String>,
}

impl DiagramData {
    /// Builds the diagram data from the timeline.
    pub(super) fn build(input: &ReportInput<'_>, suspects: &[Suspect<'_>]) -> Self {
        let members = input.options.cluster.slot_count();
        let end = input.timeline.iter().map(micros).max().unwrap_or(0);
        let operations = operations(input.timeline);
        let names = short_names(input.timeline);
        let (violation_at, focus) = focus(input, suspects, &operations, end);
        let moment = violation_at.unwrap_or(end);
        let lists = event_lists(input, &operations, &names, moment, end);
        let clients = operations.values().map(|span| span.client).collect();
        let suspects: Vec<_> =
            suspects.iter().map(|suspect| format!("[{},{}]", suspect.operation.invoked, suspect.is_primary)).collect();
        Self {
            members,
            clients,
            operations,
            violation_at,
            focus,
            end,
            lists: lists.into_iter().collect(),
            suspects: list(&suspects),
            names,
        }
    }

    /// Replaces the member IDs in a text with their short names.
    pub(super) fn shorten_ids(&self, raw: &str) -> String {
        shorten_ids(&self.names, raw)
    }

    /// Lists each member's short name and ID.
    pub(super) fn member_legend(&self) -> String {
        self.names.iter().map(|(id, name)| format!("{name} = {id}")).collect::<Vec<_>>().join(", ")
    }

    /// Formats an operation's start and end times, in seconds.
    pub(super) fn format_span(&self, invoked: u64) -> String {
        let seconds = |micros: u64| format!("{}.{:06}", micros / 1_000_000, micros % 1_000_000);
        match self.operations.get(&invoked) {
            None => "not recorded".to_owned(),
            Some(span) => {
                let end = span.completed_at.map_or_else(|| "never".to_owned(), seconds);
                format!("{} – {end}", seconds(span.sent_at))
            }
        }
    }

    /// Summarizes how many items of each list exceeded the budget.
    pub(super) fn omitted_summary(&self) -> String {
        let lists = self.lists.iter().filter(|(_, bounded_list)| bounded_list.omitted > 0);
        lists.map(|(name, bounded_list)| format!("{} {name}", bounded_list.omitted)).collect::<Vec<_>>().join(", ")
    }

    pub(super) fn to_json(&self) -> String {
        let clients: Vec<_> = self.clients.iter().map(u64::to_string).collect();
        let at = self.violation_at.map_or_else(|| "null".to_owned(), |at| at.to_string());
        let mut object = Object::default()
            .with("members", &self.members.to_string())
            .with("clients", &list(&clients))
            .with("at", &at)
            .with("focus", &format!("[{},{}]", self.focus.0, self.focus.1))
            .with("end", &self.end.to_string())
            .with("suspects", &self.suspects);
        for (name, bounded_list) in &self.lists {
            let items: Vec<_> = bounded_list.items.iter().map(|(_, item)| item.clone()).collect();
            object = object.with(name, &list(&items));
        }
        object.finish()
    }
}

/// The events of the diagram by kind. A list that is too long keeps the events closest to `moment`.
fn event_lists(
    input: &ReportInput<'_>,
    operations: &BTreeMap<u64, OperationSpan>,
    names: &BTreeMap<String, String>,
    moment: u64,
    end: u64,
) -> BTreeMap<&'static str, BoundedList> {
    let quote = |raw: &str, max: usize| text(&truncate(&shorten_ids(names, raw), max));
    let distance = |from: u64, to: u64| {
        if (from..=to).contains(&moment) { 0 } else { moment.abs_diff(from).min(moment.abs_diff(to)) }
    };
    let is_single_member = !input.options.kind.is_multi_member();
    let mut lists: BTreeMap<&'static str, BoundedList> = BTreeMap::new();
    let mut add = |name: &'static str, item_distance: u64, item: String| {
        lists.entry(name).or_default().items.push((item_distance, item))
    };
    for message in message_spans(input.timeline).values() {
        let (end, fate) = message.ends.first().copied().unwrap_or((message.sent, "under way"));
        let duplicate_at = message.ends.iter().skip(1).map(|(end, _)| *end).max().unwrap_or(0);
        let weight = if message.text.starts_with("heartbeat") { HEARTBEAT_WEIGHT } else { 1 };
        let MessageSpan { sent, from, to, text: description, .. } = message;
        let quoted = quote(description, TEXT_MAX);
        add(
            "messages",
            weight * distance(*sent, end),
            format!("[{sent},{end},{from},{to},\"{fate}\",{quoted},{duplicate_at}]"),
        );
    }
    // In multi-member runs, the member that each operation was last sent to.
    let member_indexes: BTreeMap<u64, usize> =
        input.history.operations.iter().map(|operation| (operation.invoked, operation.member_index)).collect();
    for (invoked, span) in operations {
        let member_index =
            member_indexes.get(invoked).filter(|_| !is_single_member).map_or(-1, |member_index| *member_index as i64);
        add(
            "operations",
            distance(span.sent_at, span.completed_at.unwrap_or(end)),
            span.to_json(*invoked, member_index),
        );
    }
    for entry in input.timeline {
        let at = micros(entry);
        let member_index = entry.member_index.map_or(-1, |member_index| member_index as i64);
        let member_index = if is_single_member && entry.member_index.is_none() { 0 } else { member_index };
        match &entry.event {
            TraceEvent::Stage(stage) => add("stages", 0, format!("[{member_index},{at},\"{}\"]", stage.name())),
            TraceEvent::Role { term, is_leader, .. } => {
                add("roles", 0, format!("[{member_index},{at},{term},{is_leader}]"))
            }
            TraceEvent::Partition(links) => {
                let links: Vec<_> = links.iter().map(|(from, to)| format!("[{from},{to}]")).collect();
                add("cuts", 0, format!("[{at},{}]", list(&links)));
            }
            // The consensus oracle stops at the first violation, so its later notes are meaningless.
            TraceEvent::Note(note) if note.starts_with("member ") && moment < at => {}
            TraceEvent::Note(note) => {
                let member_index = if is_non_member_note(note) { -1 } else { member_index };
                add("notes", distance(at, at), format!("[{member_index},{at},{}]", quote(note, TEXT_MAX)));
            }
            TraceEvent::Sent { .. }
            | TraceEvent::Ended { .. }
            | TraceEvent::Invoked { .. }
            | TraceEvent::Completed { .. } => {}
        }
    }
    for name in ["messages", "operations", "notes", "stages", "roles", "cuts"] {
        lists.entry(name).or_default().trim_to(budget(name));
    }
    lists
}

impl BoundedList {
    /// Keeps the closest items that fit in the budget, in their original order.
    fn trim_to(&mut self, bytes_max: usize) {
        let mut order: Vec<usize> = (0..self.items.len()).collect();
        order.sort_by_key(|index| self.items[*index].0);
        let mut bytes = 0;
        let fits = |index: &usize| {
            bytes += self.items[*index].1.len() + 1;
            bytes <= bytes_max
        };
        let retained: BTreeSet<usize> = order.into_iter().take_while(fits).collect();
        self.omitted = self.items.len() - retained.len();
        let items = std::mem::take(&mut self.items).into_iter().enumerate();
        self.items = items.filter(|(index, _)| retained.contains(index)).map(|(_, item)| item).collect();
    }
}

fn budget(name: &str) -> usize {
    match name {
        "messages" => MESSAGES_BYTES,
        "operations" => OPERATIONS_BYTES,
        "notes" => NOTES_BYTES,
        _ => STAGES_BYTES,
    }
}

const fn micros(entry: &TimelineEntry) -> u64 {
    entry.nanos / 1_000
}

/// Whether a note in a single-member run is about something other than the member.
fn is_non_member_note(note: &str) -> bool {
    ["holder", "steward", "archivist", "watcher", "operator", "mover", "healed", "Options"]
        .iter()
        .any(|prefix| note.starts_with(prefix))
}

/// Maps each member ID to the short name of the machine where it was last seen.
fn short_names(entries: &[TimelineEntry]) -> BTreeMap<String, String> {
    let pairs = entries.iter().filter_map(|entry| match (&entry.event, entry.member_index) {
        (TraceEvent::Role { id, .. }, Some(member_index)) => Some((format!("{id:x}"), format!("m{member_index}"))),
        _ => None,
    });
    pairs.collect()
}

fn shorten_ids(names: &BTreeMap<String, String>, raw: &str) -> String {
    // IDs are long, so a short text cannot contain one.
    if names.is_empty() || raw.len() < 8 {
        return raw.to_owned();
    }
    names.iter().fold(
        raw.to_owned(),
        |raw, (id, name)| {
            if raw.contains(id.as_str()) { raw.replace(id.as_str(), name) } else { raw }
        },
    )
}

impl OperationSpan {
    fn to_json(&self, invoked: u64, member_index: i64) -> String {
        let Self { client, sent_at, completed_at, request, outcome } = self;
        let (request, outcome) =
            (text(&truncate(request, OPERATION_TEXT_MAX)), text(&truncate(outcome, OPERATION_TEXT_MAX)));
        let end = completed_at.map_or_else(|| "null".to_owned(), |time| time.to_string());
        format!("[{client},{sent_at},{end},{invoked},{request},{outcome},{member_index}]")
    }
}

fn operations(entries: &[TimelineEntry]) -> BTreeMap<u64, OperationSpan> {
    let mut operations: BTreeMap<u64, OperationSpan> = BTreeMap::new();
    for entry in entries {
        match &entry.event {
            TraceEvent::Invoked { client, invoked, text } => {
                let sent_at = micros(entry);
                let request = text.clone();
                let span = OperationSpan {
                    client: *client,
                    sent_at,
                    completed_at: None,
                    request,
                    outcome: "pending".to_owned(),
                };
                operations.insert(*invoked, span);
            }
            TraceEvent::Completed { invoked, text } => {
                if let Some(span) = operations.get_mut(invoked) {
                    (span.completed_at, span.outcome) = (Some(micros(entry)), text.clone());
                }
            }
            _ => {}
        }
    }
    operations
}

fn message_spans(entries: &[TimelineEntry]) -> BTreeMap<u64, MessageSpan> {
    let mut messages: BTreeMap<u64, MessageSpan> = BTreeMap::new();
    for entry in entries {
        match &entry.event {
            TraceEvent::Sent { number, from, to, text } => {
                let sent = micros(entry);
                let text = text.clone();
                messages.insert(*number, MessageSpan { sent, from: *from, to: *to, text, ends: Vec::new() });
            }
            TraceEvent::Ended { number, delivery } => {
                if let Some(message) = messages.get_mut(number) {
                    // A message held for a paused member is delivered later, which supersedes the hold.
                    message.ends.retain(|(_, fate)| *fate != "held");
                    message.ends.push((micros(entry), *delivery));
                }
            }
            _ => {}
        }
    }
    messages
}

/// Returns the time of the violation, if any, and the initial time window. The window covers the suspect operations if
/// they are close together.
fn focus(
    input: &ReportInput<'_>,
    suspects: &[Suspect<'_>],
    operations: &BTreeMap<u64, OperationSpan>,
    end: u64,
) -> (Option<u64>, (u64, u64)) {
    let (min, max) = (FOCUS_MIN.as_micros() as u64, FOCUS_MAX.as_micros() as u64);
    let Some(violation) = &input.verdict.violation else {
        return (None, (0, end.clamp(1, max)));
    };
    let suspect_spans = |primary_only: bool| {
        let selected = suspects.iter().filter(move |suspect| !primary_only || suspect.is_primary);
        selected.filter_map(|suspect| operations.get(&suspect.operation.invoked))
    };
    let detected_at = violation.evidence.at.map(|at| at.as_micros() as u64);
    let primary_end = suspect_spans(true).filter_map(|span| span.completed_at).max();
    let suspects_end = suspect_spans(false).filter_map(|span| span.completed_at).max();
    let at = detected_at.or(primary_end).or(suspects_end).unwrap_or(end);
    let start =
        suspect_spans(false).map(|span| span.sent_at).filter(|sent_at| at.saturating_sub(*sent_at) <= max).min();
    let start = start.unwrap_or(at).min(at.saturating_sub(min));
    let margin = (at - start) / 8;
    (Some(at), (start.saturating_sub(margin), at + 2 * margin))
}
