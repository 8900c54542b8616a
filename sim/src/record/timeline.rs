//! Records the events that a diagram shows: process states, leadership, messages, partitions and client requests.
//!
//! Most runs have no timeline. It is recorded alongside the trace, is not hashed and uses no randomness, so repeating a
//! run with a timeline gives the same run.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A state of a member's process.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ProcessStage {
    /// Started, but not yet serving.
    Starting,
    Serving,
    /// Not running.
    Down,
    Paused,
    /// Running again after a pause.
    Resumed,
}

impl ProcessStage {
    /// The name used in the report page.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Serving => "serving",
            Self::Down => "down",
            Self::Paused => "paused",
            Self::Resumed => "resumed",
        }
    }
}

/// An event on the timeline.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum TraceEvent {
    /// A member's process enters this stage.
    Stage(ProcessStage),
    /// A member's term or leadership changed.
    Role {
        term: u64,
        is_leader: bool,
        /// The member ID.
        id: u64,
    },
    /// Any other event, as free text.
    Note(String),
    /// A peer message is sent.
    Sent {
        /// Identifies the message.
        number: u64,
        /// Index of the sending member.
        from: usize,
        /// Index of the receiving member.
        to: usize,
        /// A summary of the message.
        text: String,
    },
    /// A peer message is delivered, held or dropped. A duplicated message ends more than once.
    Ended {
        /// Identifies the message.
        number: u64,
        /// What happened to the message, such as "arrived" or "held".
        delivery: &'static str,
    },
    /// From now on, exactly these directed links (from, to) are cut.
    Partition(Vec<(usize, usize)>),
    /// A client sends a request.
    Invoked {
        client: u64,
        /// Event number of the invocation.
        invoked: u64,
        /// A summary of the request.
        text: String,
    },
    /// A client receives a response or gives up.
    Completed {
        /// Event number of the invocation.
        invoked: u64,
        /// A summary of the outcome.
        text: String,
    },
}

/// An event with its time and member.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TimelineEntry {
    /// Virtual nanoseconds since the start of the run.
    pub nanos: u64,
    /// The member that the event is about, in multi-member runs.
    pub member_index: Option<usize>,
    pub event: TraceEvent,
}

#[derive(Debug, Default)]
struct TimelineState {
    entries: Vec<TimelineEntry>,
    /// Each member's last role. Roles are sampled after every step, and recorded only when they change.
    roles: BTreeMap<usize, (u64, bool, u64)>,
}

/// The timeline of a run. Clones share the same timeline.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    state: Arc<Mutex<TimelineState>>,
}

impl Timeline {
    /// Appends an entry, unless it repeats the member's current role.
    pub fn add(&self, entry: TimelineEntry) {
        let mut state = self.lock();
        if let (TraceEvent::Role { term, is_leader, id }, Some(member_index)) = (&entry.event, entry.member_index) {
            let role = (*term, *is_leader, *id);
            if state.roles.insert(member_index, role) == Some(role) {
                return;
            }
        }
        state.entries.push(entry);
    }

    /// Returns all entries so far, in order.
    #[must_use]
    pub fn entries(&self) -> Vec<TimelineEntry> {
        self.lock().entries.clone()
    }

    fn lock(&self) -> MutexGuard<'_, TimelineState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
