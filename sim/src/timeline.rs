//! Records the events that a diagram shows: process states, leadership, messages, partitions and client requests.
//!
//! Most runs have no timeline. It is recorded alongside the trace, is not hashed and uses no randomness, so repeating a
//! run with a timeline gives the same run.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A state of a member's process.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stage {
    /// Started, but not yet serving.
    Starting,
    Serving,
    /// Not running.
    Down,
    Paused,
    /// Running again after a pause.
    Resumed,
}

impl Stage {
    /// The name used in the report page.
    #[must_use]
    pub const fn word(self) -> &'static str {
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
    Stage(Stage),
    /// A member's term or leadership changed.
    Role {
        term: u64,
        leads: bool,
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
        fate: &'static str,
    },
    /// From now on, exactly these directed links (from, to) are cut.
    Cut(Vec<(usize, usize)>),
    /// A client sends a request.
    Asked {
        client: u64,
        /// Event number of the invocation.
        invoked: u64,
        /// A summary of the request.
        text: String,
    },
    /// A client receives a response or gives up.
    Answered {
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
    pub place: Option<usize>,
    pub scene: TraceEvent,
}

#[derive(Debug, Default)]
struct Reel {
    shots: Vec<TimelineEntry>,
    /// Each member's last role. Roles are sampled after every step, and recorded only when they change.
    roles: BTreeMap<usize, (u64, bool, u64)>,
}

/// The timeline of a run. Clones share the same timeline.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    reel: Arc<Mutex<Reel>>,
}

impl Timeline {
    /// Appends an entry, unless it repeats the member's current role.
    pub fn add(&self, shot: TimelineEntry) {
        let mut reel = self.lock();
        if let (TraceEvent::Role { term, leads, id }, Some(place)) = (&shot.scene, shot.place) {
            let role = (*term, *leads, *id);
            if reel.roles.insert(place, role) == Some(role) {
                return;
            }
        }
        reel.shots.push(shot);
    }

    /// Returns all entries so far, in order.
    #[must_use]
    pub fn shots(&self) -> Vec<TimelineEntry> {
        self.lock().shots.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Reel> {
        self.reel.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
