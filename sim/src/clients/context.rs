//! State shared by all clients of a run: options, endpoints, and the records of responses that the oracles check.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use tonic::Status;

use super::failed;
use super::link::{Endpoints, Link};
use super::snapshots::TakenSnapshots;
use crate::leases::LeaseRecorder;
use crate::options::Options;
use crate::record::{NO_SPACE, Outcome, Recorder, Trace, Watches};
use crate::users::Users;
use crate::world::World;

/// The context of all clients of a run.
pub struct ClientContext {
    pub options: Options,
    pub trace: Trace,
    /// The history of KV requests and responses.
    pub recorder: Recorder,
    /// The responses that watchers received.
    pub watches: Watches,
    /// The history of lease operations and their results.
    pub leases: LeaseRecorder,
    /// The snapshots that clients downloaded.
    pub snapshots: TakenSnapshots,
    /// Tells clients when to stop.
    pub finish: Finish,
    endpoints: Endpoints,
}

/// The shutdown signal for clients. Uses atomics because tokio's `watch` channel wakes its receivers in an order that
/// the simulation does not control.
#[derive(Default)]
pub struct Finish {
    is_near: AtomicBool,
    /// The final revision. Zero while clients may still write.
    revision: AtomicI64,
}

impl ClientContext {
    /// Creates the context for clients of `members`, which must not be empty.
    #[must_use]
    pub fn new(options: &Options, members: &[World], trace: &Trace, recorder: &Recorder) -> Arc<Self> {
        let doors = members.iter().map(|member| member.ways().door.clone()).collect();
        let mut endpoints = Endpoints::to_all(doors, members[0].ways().gates.clone());
        endpoints.users = options.users().map(Users::new);
        Arc::new(Self {
            options: options.clone(),
            trace: trace.clone(),
            recorder: recorder.clone(),
            watches: Watches::default(),
            leases: members[0].leases.clone(),
            snapshots: TakenSnapshots::default(),
            finish: Finish::default(),
            endpoints,
        })
    }

    /// The RNG seed of the given client.
    #[must_use]
    pub fn seed_of(&self, client: u64) -> u64 {
        self.options.seed.wrapping_add(client.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    /// A link with unrestricted permissions.
    #[must_use]
    pub fn link(&self) -> Link {
        self.endpoints.link(self.options.kind)
    }

    /// A link for the given client, which may be a user with limited permissions.
    #[must_use]
    pub fn link_of(&self, client: u64) -> Link {
        self.endpoints.link_of(client, self.options.kind)
    }

    /// The run's users, if it uses authentication.
    #[must_use]
    pub const fn users(&self) -> Option<&Users> {
        self.endpoints.users.as_ref()
    }

    /// Maps an error to an operation's outcome. With a backend quota, a write that fails with "no space" may still have
    /// been applied.
    pub(super) fn failed(&self, status: &Status) -> Outcome {
        match failed(status) {
            Outcome::Refused(text) if self.options.member.quota_bytes > 0 && text == NO_SPACE => {
                Outcome::Uncertain(text)
            }
            outcome => outcome,
        }
    }
}

impl Finish {
    /// Tells clients not to start new operations.
    pub fn begin(&self) {
        self.is_near.store(true, Ordering::Relaxed);
    }

    pub fn is_near(&self) -> bool {
        self.is_near.load(Ordering::Relaxed)
    }

    /// Declares that nothing is written after `revision`. A watcher may stop once it has received all events up to it.
    pub fn at(&self, revision: i64) {
        self.revision.store(revision.max(1), Ordering::Relaxed);
    }

    /// The newest revision, once all writes have stopped.
    pub fn revision(&self) -> Option<i64> {
        Some(self.revision.load(Ordering::Relaxed)).filter(|revision| *revision > 0)
    }
}
