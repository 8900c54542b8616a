//! Encodes the events of one delivery as gRPC messages, a frame at a time.
//!
//! A message starts with its length, so its events are traversed twice: to measure it, and to write it. Between two
//! frames only a position is kept, plus the previous values that fit in the budget. A response of any size therefore
//! takes constant memory, however slow its client is.

use std::collections::VecDeque;

use bytes::BufMut as _;
use detcd_core::apply::EventKind;
use detcd_core::mvcc::KeyValue;
use detcd_core::watch::{Change, fragment};
use detcd_io::fault::Fault;
use detcd_io::memory::{Charge, Priority};
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb::WatchResponse;
use detcd_proto::mvccpb::Event;
use detcd_proto::mvccpb::event::EventType;
use prost::Message as _;

use super::queued::{EventReader, QueuedEvents, Visit, Walk};
use crate::respond::encoded::key_value;

/// The longest message that gRPC clients accept.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;
/// The key of `WatchResponse.events`: field 11, length-delimited.
const EVENTS_KEY: u8 = 11 << 3 | 2;
/// The most frames that one event is split into. Each frame may require reading it from the store again.
const PARTS_MAX: usize = 16;
/// Enough for a pod and its previous value, so that the frame is not copied as it grows.
const RESERVED_BYTES_MAX: usize = 32 << 10;
/// What `fragment: true` adds to a response.
const FRAGMENT_FLAG_BYTES: usize = 2;

/// The outcome of one write step.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum WriteStatus {
    /// Call it again.
    More,
    /// All events are written.
    Done,
    /// The watcher must be cancelled as compacted. No message is open.
    Compacted,
    /// The watcher must be cancelled: its response exceeds gRPC's limit. No message is open.
    TooLarge,
    /// A compaction removed data that was measured for a message. The stream must end.
    Interrupted,
}

/// Encodes one delivery for the client.
pub(crate) struct EventWriter {
    /// The response without its events. `fragment` is set once a fragment has been sent.
    response: WatchResponse,
    /// The first event that is not completely written.
    events: QueuedEvents,
    /// `None` unless the watcher requested previous values.
    previous: Option<PreviousValues>,
    /// The size at which responses are fragmented, if the watcher requested fragmentation.
    fragment_bytes: Option<usize>,
    /// The length of the event that did not fit into the last fragment.
    deferred_event_length: Option<usize>,
    stage: Stage,
}

enum Stage {
    Measuring(Measurement),
    Writing(OpenMessage),
}

struct Measurement {
    /// The first event that is not measured.
    ahead: QueuedEvents,
    events: usize,
    bytes: usize,
    /// The size of each event; recorded only if the response may be fragmented.
    sizes: Vec<usize>,
}

struct OpenMessage {
    events_left: usize,
    bytes_left: usize,
    /// The bytes already written of the next event, and its total length.
    partial: Option<(usize, usize)>,
}

/// Previous values that the measurement has read, so that writing need not read them again.
pub(crate) struct PreviousValues {
    /// For the first events of the message.
    cached: VecDeque<Option<KeyValue>>,
    charge: Charge,
}

impl PreviousValues {
    pub(crate) const fn new(charge: Charge) -> Self {
        Self { cached: VecDeque::new(), charge }
    }

    /// Caches the value for the `nth` event if all earlier ones are cached and the budget has space.
    fn try_cache(&mut self, nth: usize, value: Option<KeyValue>) {
        let bytes = cached_bytes(&value);
        // Only the first value has high priority: a large revision must not take the share from other watchers.
        let priority = if nth == 0 { Priority::High } else { Priority::Low };
        let is_within_limit = nth == 0 || self.charge.bytes() + bytes <= self.charge.limit(priority) / 8;
        if self.cached.len() == nth && is_within_limit && self.charge.try_grow(bytes, priority) {
            self.cached.push_back(value);
        }
    }
}

fn cached_bytes(value: &Option<KeyValue>) -> usize {
    size_of_val(value) + value.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len())
}

impl Stage {
    fn measuring(events: &QueuedEvents) -> Self {
        Self::Measuring(Measurement { ahead: events.clone(), events: 0, bytes: 0, sizes: Vec::new() })
    }
}

impl EventWriter {
    pub(crate) fn new(
        response: WatchResponse,
        events: QueuedEvents,
        previous: Option<PreviousValues>,
        fragment_bytes: Option<usize>,
    ) -> Self {
        Self {
            response,
            stage: Stage::measuring(&events),
            events,
            previous,
            fragment_bytes,
            deferred_event_length: None,
        }
    }

    /// The watcher's ID.
    pub(crate) const fn id(&self) -> i64 {
        self.response.watch_id
    }

    /// Performs one bounded step, appending to `out` until it holds `frame_bytes`.
    pub(crate) fn write<B: Backend>(
        &mut self,
        reader: &EventReader<'_, B>,
        out: &mut Vec<u8>,
        frame_bytes: usize,
    ) -> Result<WriteStatus, Fault> {
        if let Some(status) = self.measure(reader, out)? {
            return Ok(status);
        }
        let Stage::Writing(open) = &mut self.stage else { unreachable!("the measurement is complete") };
        let mut is_changed = false;
        let walk = self.events.step(reader, |change| {
            if open.events_left == 0 || frame_bytes <= out.len() {
                return Ok(Visit::Stop);
            }
            let event = event(change, previous_value(self.previous.as_ref(), 0, change, reader)?);
            let length = field_length(&event);
            let (done, measured) = open.partial.unwrap_or((0, length));
            is_changed = measured != length || open.bytes_left < length;
            if is_changed {
                return Ok(Visit::Stop);
            }
            let upto = length.min(done + frame_bytes.max(length / PARTS_MAX));
            write_part(event, done..upto, length, out);
            open.partial = (upto < length).then_some((upto, length));
            if open.partial.is_some() {
                return Ok(Visit::Stop);
            }
            (open.events_left, open.bytes_left) = (open.events_left - 1, open.bytes_left - length);
            self.previous.as_mut().map(|previous| previous.cached.pop_front());
            Ok(Visit::Consumed)
        })?;
        Ok(match open {
            _ if is_changed || walk == Walk::Compacted => WriteStatus::Interrupted,
            OpenMessage { events_left: 1.., .. } => WriteStatus::More,
            OpenMessage { bytes_left: 1.., .. } => WriteStatus::Interrupted,
            _ if self.response.fragment => {
                if let Some(previous) = &mut self.previous {
                    // The remaining values belong to events that did not fit into this fragment.
                    previous.charge.shrink_to(previous.cached.iter().map(cached_bytes).sum());
                }
                self.stage = Stage::measuring(&self.events);
                WriteStatus::More
            }
            _ => WriteStatus::Done,
        })
    }

    /// Performs one step of measuring the next message. Returns `None` once the message is open and its head is
    /// written.
    fn measure<B: Backend>(
        &mut self,
        reader: &EventReader<'_, B>,
        out: &mut Vec<u8>,
    ) -> Result<Option<WriteStatus>, Fault> {
        let Stage::Measuring(Measurement { ahead, events, bytes, sizes }) = &mut self.stage else { return Ok(None) };
        let head = self.response.encoded_len();
        let limit = self.fragment_bytes.unwrap_or(usize::MAX);
        let step_end = bytes.saturating_add(reader.step.bytes);
        let (mut is_full, mut is_changed) = (false, false);
        let walk = ahead.step(reader, |change| {
            is_full = 0 < *events && limit <= head + *bytes;
            if is_full || step_end < *bytes {
                return Ok(Visit::Stop);
            }
            let prev = previous_value(self.previous.as_ref(), *events, change, reader)?;
            let length = field_length(&event(change, prev.clone()));
            is_changed |= self.deferred_event_length.take().is_some_and(|measured| measured != length);
            if let Some(previous) = &mut self.previous {
                previous.try_cache(*events, prev);
            }
            sizes.extend(self.fragment_bytes.map(|_| length));
            (*events, *bytes) = (*events + 1, *bytes + length);
            Ok(Visit::Consumed)
        })?;
        match walk {
            Walk::Compacted => return Ok(Some(WriteStatus::Compacted)),
            _ if is_changed => return Ok(Some(WriteStatus::Interrupted)),
            _ if MESSAGE_BYTES_MAX - FRAGMENT_FLAG_BYTES < head + *bytes => return Ok(Some(WriteStatus::TooLarge)),
            Walk::More if !is_full => return Ok(Some(WriteStatus::More)),
            Walk::More | Walk::Done => {}
        }
        let mut open = OpenMessage { events_left: *events, bytes_left: *bytes, partial: None };
        if self.fragment_bytes.is_some() {
            let flagged = if self.response.fragment { head } else { head + FRAGMENT_FLAG_BYTES };
            open.events_left = fragment::fragment_counts(sizes, head, flagged, limit)[0];
            open.bytes_left = sizes[..open.events_left].iter().sum();
            self.deferred_event_length = sizes.get(open.events_left).copied();
            self.response.fragment = is_full || open.events_left < *events;
        }
        write_head(&self.response, open.bytes_left, out);
        self.stage = Stage::Writing(open);
        Ok(None)
    }
}

/// Writes gRPC's prefix and `response`, for a message in which `event_bytes` of events follow.
pub(crate) fn write_head(response: &WatchResponse, event_bytes: usize, out: &mut Vec<u8>) {
    let length = response.encoded_len();
    out.reserve(5 + length + event_bytes.min(RESERVED_BYTES_MAX));
    // Not compressed.
    out.put_u8(0);
    out.put_u32(u32::try_from(length + event_bytes).expect("the message was measured"));
    response.encode_raw(out);
}

/// The previous value for the `nth` unwritten event, if the watcher requested it.
fn previous_value<B: Backend>(
    previous: Option<&PreviousValues>,
    nth: usize,
    change: &Change,
    reader: &EventReader<'_, B>,
) -> Result<Option<KeyValue>, Fault> {
    match previous.map(|previous| previous.cached.get(nth)) {
        None => Ok(None),
        Some(Some(cached)) => Ok(cached.clone()),
        Some(None) => reader.store.previous_value(change),
    }
}

fn event(change: &Change, prev: Option<KeyValue>) -> Event {
    let kind = match change.kind {
        EventKind::Put => EventType::Put,
        EventKind::Delete => EventType::Delete,
    };
    Event { r#type: kind as i32, kv: Some(key_value(change.kv.clone())), prev_kv: prev.map(key_value) }
}

/// The bytes that an event adds to a response.
fn field_length(event: &Event) -> usize {
    let length = event.encoded_len();
    1 + prost::length_delimiter_len(length) + length
}

/// Appends the bytes in `part` of an event whose field has `length` bytes. Large values are not copied whole.
fn write_part(event: Event, part: std::ops::Range<usize>, length: usize, out: &mut Vec<u8>) {
    let field_head = |key: u8, length: usize, out: &mut Vec<u8>| {
        out.push(key);
        prost::encode_length_delimiter(length, out).expect("encoding into a Vec cannot fail");
    };
    if part.len() == length {
        field_head(EVENTS_KEY, event.encoded_len(), out);
        return event.encode_raw(out);
    }
    let mut offset = 0;
    let mut append = |bytes: &[u8]| {
        let clamp = |position: usize| position.saturating_sub(offset).min(bytes.len());
        out.extend_from_slice(&bytes[clamp(part.start)..clamp(part.end)]);
        offset += bytes.len();
    };
    let mut small = Vec::new();
    field_head(EVENTS_KEY, event.encoded_len(), &mut small);
    Event { r#type: event.r#type, ..Event::default() }.encode_raw(&mut small);
    // `Event.kv` is field 2 and `Event.prev_kv` field 3. In both, only the lease follows the value, which is field 5.
    for (number, kv) in [(2, event.kv), (3, event.prev_kv)] {
        let Some(mut kv) = kv else { continue };
        field_head(number << 3 | 2, kv.encoded_len(), &mut small);
        let (value, lease) = (std::mem::take(&mut kv.value), std::mem::take(&mut kv.lease));
        kv.encode_raw(&mut small);
        if !value.is_empty() {
            field_head(5 << 3 | 2, value.len(), &mut small);
            append(&std::mem::take(&mut small));
            append(&value);
        }
        detcd_proto::mvccpb::KeyValue { lease, ..Default::default() }.encode_raw(&mut small);
    }
    append(&small);
}

#[cfg(test)]
mod tests {
    use detcd_proto::mvccpb;
    use proptest::prelude::*;

    use super::*;

    fn kv() -> impl Strategy<Value = mvccpb::KeyValue> {
        (0..300_usize, 0..300_usize, 0..3_i64, any::<i64>()).prop_map(|(key, value, lease, version)| mvccpb::KeyValue {
            key: vec![b'k'; key].into(),
            value: (0..value).map(|byte| byte as u8).collect(),
            lease,
            version,
            ..Default::default()
        })
    }

    proptest! {
        #[test]
        fn event_parts_concatenate_to_its_encoding(
            kind in 0..2, kv in kv(), prev_kv in proptest::option::of(kv()), frame in 1..700_usize,
        ) {
            let event = Event { r#type: kind, kv: Some(kv), prev_kv };
            let (length, mut out) = (field_length(&event), Vec::new());
            for start in (0..length).step_by(frame) {
                write_part(event.clone(), start..length.min(start + frame), length, &mut out);
            }
            prop_assert_eq!(out, WatchResponse { events: vec![event], ..WatchResponse::default() }.encode_to_vec());
        }
    }
}
