//! The trace of a run, and its hash.

use std::sync::{Arc, Mutex, OnceLock};

use madsim::time::TimeHandle;

use crate::record::timeline::{Timeline, TimelineEntry, TraceEvent};

/// What happens to trace lines after they are hashed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TraceOutput {
    Discard,
    /// Print them to stdout.
    Print,
}

/// The trace of a run. Clones share the same trace.
#[derive(Clone)]
pub struct Trace {
    hash: Arc<Mutex<u64>>,
    output: TraceOutput,
    /// The member that this handle writes about, in multi-member runs.
    member: Option<usize>,
    /// The timeline for a diagram, if one was requested.
    timeline: Option<Timeline>,
    /// The run's clock, once the run has started.
    clock: Arc<OnceLock<TimeHandle>>,
}

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

impl Trace {
    #[must_use]
    pub fn new(output: TraceOutput) -> Self {
        let hash = Arc::new(Mutex::new(FNV_OFFSET_BASIS));
        let clock = Arc::default();
        Self { hash, output, member: None, timeline: None, clock }
    }

    /// Creates an empty trace that also records a timeline.
    #[must_use]
    pub fn with_timeline(timeline: Timeline) -> Self {
        Self { timeline: Some(timeline), ..Self::new(TraceOutput::Discard) }
    }

    /// Returns a handle to the same trace that attributes its lines to one member.
    #[must_use]
    pub fn for_member(&self, member_index: usize) -> Self {
        Self { member: Some(member_index), ..self.clone() }
    }

    /// Adds a line, stamped with the virtual time.
    pub fn log(&self, text: impl FnOnce() -> String) {
        let text = text();
        self.record_event(|| TraceEvent::Note(text.clone()));
        self.log_values(&[u64::from(crc32c::crc32c(text.as_bytes()))], || text);
    }

    /// Adds a high-frequency line. Only `values` are hashed, and the text is formatted only if it is printed.
    pub fn log_values(&self, values: &[u64], text: impl FnOnce() -> String) {
        let nanos = self.nanos();
        let mut hash = self.hash.lock().expect("trace lock poisoned");
        let stamped =
            self.member.map_or_else(|| mix(*hash, nanos), |member_index| mix(mix(*hash, nanos), member_index as u64));
        *hash = values.iter().fold(stamped, |hash, value| mix(hash, *value));
        if self.output == TraceOutput::Print {
            let text = text();
            match self.member {
                None => print(nanos, &text),
                Some(member_index) => print(nanos, &format!("m{member_index} {text}")),
            }
        }
    }

    /// Adds a timeline event for this handle's member. The event is not hashed, and is built only if there is a
    /// timeline.
    pub fn record_event(&self, event: impl FnOnce() -> TraceEvent) {
        self.record_event_for(self.member, event);
    }

    /// Adds a timeline event for the given member.
    pub fn record_event_for(&self, member_index: Option<usize>, event: impl FnOnce() -> TraceEvent) {
        if let Some(timeline) = &self.timeline {
            timeline.add(TimelineEntry { nanos: self.nanos(), member_index, event: event() });
        }
    }

    /// Virtual nanoseconds since the start of the run.
    fn nanos(&self) -> u64 {
        if self.clock.get().is_none()
            && let Some(clock) = TimeHandle::try_current()
        {
            let _ = self.clock.set(clock);
        }
        elapsed_nanos(self.clock.get())
    }

    /// The hash of all lines so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        *self.hash.lock().expect("trace lock poisoned")
    }
}

/// Virtual nanoseconds since the start of the run, for callers without a trace.
pub(super) fn nanos() -> u64 {
    elapsed_nanos(TimeHandle::try_current().as_ref())
}

fn elapsed_nanos(clock: Option<&TimeHandle>) -> u64 {
    u64::try_from(clock.map_or(0, |clock| clock.elapsed().as_nanos())).unwrap_or(u64::MAX)
}

#[expect(clippy::print_stdout, reason = "the caller requested trace output")]
fn print(nanos: u64, text: &str) {
    println!("{:>6}.{:09} {text}", nanos / 1_000_000_000, nanos % 1_000_000_000);
}

const fn mix(hash: u64, value: u64) -> u64 {
    // Multiplication only propagates bits upward. The rotation brings the high bits back down.
    (hash ^ value).wrapping_mul(FNV_PRIME).rotate_left(29)
}
