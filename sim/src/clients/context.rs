//! What everybody in a run is given: its options, the ways to its members, and the records of what clients are told. The oracles read the same records.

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
    /// What the run is.
    pub options: Options,
    /// Where everybody writes what happens.
    pub trace: Trace,
    /// What was asked about keys, and answered.
    pub recorder: Recorder,
    /// What watchers were told.
    pub watches: Watches,
    /// What was done with leases, and told of them.
    pub leases: LeaseRecorder,
    /// The snapshots that were taken.
    pub snapshots: TakenSnapshots,
    /// When everybody ends.
    pub finish: Finish,
    endpoints: Endpoints,
}

/// The end of a run, for clients. (Flags and no channel: tokio's `watch` wakes its receivers in an order of its own.)
#[derive(Default)]
pub struct Finish {
    is_near: AtomicBool,
    /// Zero as long as somebody may still write.
    revision: AtomicI64,
}

impl ClientContext {
    /// For clients of these members, of which there is at least one.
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

    /// What the dice of the client with this number are seeded with.
    #[must_use]
    pub fn seed_of(&self, client: u64) -> u64 {
        self.options.seed.wrapping_add(client.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    /// The way to the members of somebody who may do everything.
    #[must_use]
    pub fn link(&self) -> Link {
        self.endpoints.link(self.options.kind)
    }

    /// The way of the client with this number, who may be a user with few rights.
    #[must_use]
    pub fn link_of(&self, client: u64) -> Link {
        self.endpoints.link_of(client, self.options.kind)
    }

    /// Who there is, if authentication is on.
    #[must_use]
    pub const fn users(&self) -> Option<&Users> {
        self.endpoints.users.as_ref()
    }

    /// How an operation ended with this error. Where members have a quota, who is told that there is no room may have written all the same.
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
    /// Nobody begins anything any more.
    pub fn begin(&self) {
        self.is_near.store(true, Ordering::Relaxed);
    }

    /// Whether that is so.
    pub fn is_near(&self) -> bool {
        self.is_near.load(Ordering::Relaxed)
    }

    /// Nothing is written after `revision` any more: who watches and has seen everything up to it may end.
    pub fn at(&self, revision: i64) {
        self.revision.store(revision.max(1), Ordering::Relaxed);
    }

    /// The newest revision, once nothing is written any more.
    pub fn revision(&self) -> Option<i64> {
        Some(self.revision.load(Ordering::Relaxed)).filter(|revision| *revision > 0)
    }
}
