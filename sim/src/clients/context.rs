//! State shared by all clients of a run: options, endpoints, and the records of responses that the oracles check.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use tonic::Status;

use super::balanced::GoHead;
use super::error_outcome;
use super::link::{Endpoints, Link};
use crate::clients::users::Users;
use crate::record::leases::LeaseRecorder;
use crate::record::snapshots::DownloadedSnapshots;
use crate::record::{NO_SPACE, Outcome, Recorder, Trace, WatchRecorder};
use crate::scenario::options::Options;

/// The context of all clients of a run.
pub struct ClientContext {
    pub options: Options,
    pub trace: Trace,
    /// The history of KV requests and responses.
    pub recorder: Recorder,
    /// The responses that watchers received.
    pub watches: WatchRecorder,
    /// The history of lease operations and their results.
    pub leases: LeaseRecorder,
    /// The snapshots that clients downloaded.
    pub snapshots: DownloadedSnapshots,
    /// Tells clients when to stop.
    pub shutdown: Shutdown,
    endpoints: Endpoints,
}

/// The shutdown signal for clients. Uses atomics because tokio's `watch` channel wakes its receivers in an order that
/// the simulation does not control.
#[derive(Default)]
pub struct Shutdown {
    is_requested: AtomicBool,
    /// The final revision. Zero while clients may still write.
    final_revision: AtomicI64,
}

impl ClientContext {
    /// Creates the context for clients of the members with these endpoints, which must not be empty.
    #[must_use]
    pub fn new(
        options: &Options,
        members: &[&Endpoints],
        leases: &LeaseRecorder,
        trace: &Trace,
        recorder: &Recorder,
    ) -> Arc<Self> {
        let mut local_clients: Vec<_> = members.iter().map(|member| member.local_client.clone()).collect();
        if options.features.proxy {
            assert!(!options.kind.has_network(), "the proxy override needs the kind engine, cluster or users");
            super::proxy::install(&mut local_clients, options);
        }
        let mut endpoints = Endpoints::for_members(local_clients, members[0].gates.clone());
        endpoints.users = options.users().map(Users::new);
        Arc::new(Self {
            options: options.clone(),
            trace: trace.clone(),
            recorder: recorder.clone(),
            watches: WatchRecorder::default(),
            leases: leases.clone(),
            snapshots: DownloadedSnapshots::default(),
            shutdown: Shutdown::default(),
            endpoints,
        })
    }

    /// The RNG seed of the given client.
    #[must_use]
    pub fn client_seed(&self, client: u64) -> u64 {
        self.options.seed.wrapping_add(client.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    /// A link with unrestricted permissions.
    #[must_use]
    pub fn link(&self) -> Link {
        self.endpoints.link(self.options.kind)
    }

    /// A link for the given client, which may be a user with limited permissions.
    #[must_use]
    pub fn link_for_client(&self, client: u64) -> Link {
        self.endpoints.link_for_client(client, self.options.kind)
    }

    /// In a run with balancing clients, makes every second one balance. Each has an address of its own in `subnet`.
    pub(super) fn with_habits(&self, link: Link, subnet: u8, client: u64) -> Link {
        if !self.options.features.balancing_clients || !client.is_multiple_of(2) {
            return link;
        }
        link.balancing(GoHead { address: SocketAddr::from(([10, 0, subnet, client as u8], 1)), deadline: None })
    }

    /// The run's users, if it uses authentication.
    #[must_use]
    pub const fn users(&self) -> Option<&Users> {
        self.endpoints.users.as_ref()
    }

    /// Maps an error to an operation's outcome. With a backend quota, a write that fails with "no space" may still have
    /// been applied.
    pub(super) fn error_outcome(&self, status: &Status) -> Outcome {
        match error_outcome(status) {
            Outcome::Refused(text) if self.options.member.quota_bytes > 0 && text == NO_SPACE => {
                Outcome::Uncertain(text)
            }
            outcome => outcome,
        }
    }
}

impl Shutdown {
    /// Tells clients not to start new operations.
    pub fn request(&self) {
        self.is_requested.store(true, Ordering::Relaxed);
    }

    pub fn is_requested(&self) -> bool {
        self.is_requested.load(Ordering::Relaxed)
    }

    /// Declares that nothing is written after `revision`. A watcher may stop once it has received all events up to it.
    pub fn set_final_revision(&self, revision: i64) {
        self.final_revision.store(revision.max(1), Ordering::Relaxed);
    }

    /// The newest revision, once all writes have stopped.
    pub fn final_revision(&self) -> Option<i64> {
        Some(self.final_revision.load(Ordering::Relaxed)).filter(|revision| *revision > 0)
    }
}
