//! Starts and stops all clients of a run, each on its own simulated node.

use std::net::Ipv4Addr;
use std::sync::Arc;

use madsim::runtime::Handle;
use madsim::task::JoinHandle;

use super::Client;
use super::context::ClientContext;
use super::lease::{FIRST, Holder};
use super::locker::{self, Locker};
use super::quota::QuotaClient;
use super::snapshots::SnapshotClient;
use super::watcher::Watcher;

/// The running clients.
pub(crate) struct Clients {
    context: Arc<ClientContext>,
    /// Clients that send requests until shutdown.
    working: Vec<JoinHandle<()>>,
    /// Watch clients, which run until they have seen all writes.
    watching: Vec<JoinHandle<()>>,
}

/// Spawns `work` on a new node with the address 10.0.`subnet`.`number`.
pub(crate) fn spawn_on_node(
    name: &str,
    (subnet, number): (u8, u64),
    work: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    let ip = Ipv4Addr::new(10, 0, subnet, u8::try_from(number).expect("a subnet is small"));
    Handle::current().create_node().name(name).ip(ip.into()).build().spawn(work)
}

impl Clients {
    /// Starts all clients that the options enable, and the cluster operators.
    ///
    /// The start order is part of a seed's meaning, including that maintenance clients start earlier in single-member
    /// runs. New client types must therefore start last.
    pub(crate) fn start(context: &Arc<ClientContext>, start_operators: impl FnOnce() -> Vec<JoinHandle<()>>) -> Self {
        let (options, is_of_several) = (&context.options, context.options.kind.is_of_several());
        let client = |id: u64| spawn_on_node(&format!("client {id}"), (1, id + 1), Client::new(id, context).run());
        let holder =
            |id: u64| spawn_on_node(&format!("holder {id}"), (2, id - FIRST + 1), Holder::new(id, context).run());
        let watcher = |id: u64| spawn_on_node(&format!("watcher {id}"), (3, id + 1), Watcher::new(id, context).run());
        let mut working: Vec<_> = (0..options.load.clients).map(client).collect();
        if !is_of_several {
            working.extend(start_upkeep(context));
        }
        working.extend((FIRST..FIRST + options.load.holders).map(holder));
        working.extend(start_operators());
        let watching = (0..options.watch.clients).map(watcher).collect();
        if is_of_several {
            working.extend(start_upkeep(context));
        }
        if let Some(users) = context.users() {
            working.extend(users.start(context));
        }
        let locker = |place: u64| {
            let id = locker::FIRST + place;
            spawn_on_node(&format!("locker {id}"), (10, place + 1), Locker::new(id, context).run())
        };
        working.extend((0..options.lockers).map(locker));
        Self { context: Arc::clone(context), working, watching }
    }

    /// Signals shutdown. The future completes when all clients have stopped.
    pub(crate) fn end(self) -> impl Future<Output = ()> + Send + 'static {
        self.context.finish.begin();
        async move {
            for client in self.working {
                client.await.expect("a panic ends the run");
            }
            self.context.finish.at(self.context.recorder.newest_revision());
            for watcher in self.watching {
                watcher.await.expect("a panic ends the run");
            }
        }
    }
}

/// Starts the snapshot client if the run has periodic maintenance, and the quota client if it has a backend quota.
fn start_upkeep(context: &Arc<ClientContext>) -> impl Iterator<Item = JoinHandle<()>> {
    let archivist = (context.options.load.upkeep_millis > 0)
        .then(|| spawn_on_node("archivist", (5, 1), SnapshotClient::new(context).run()));
    let steward = (context.options.member.quota_bytes > 0)
        .then(|| spawn_on_node("steward", (4, 1), QuotaClient::new(context).run()));
    archivist.into_iter().chain(steward)
}
