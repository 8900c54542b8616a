//! Starts and stops all clients of a run, each on its own simulated node.

use std::net::Ipv4Addr;
use std::sync::Arc;

use madsim::runtime::Handle;
use madsim::task::JoinHandle;

use super::Client;
use super::context::ClientContext;
use super::lease::LeaseHolder;
use super::locker::Locker;
use super::quota::QuotaClient;
use super::snapshots::SnapshotClient;
use super::watcher::Watcher;
use crate::scenario::users::{FIRST_LEASE_CLIENT, FIRST_LOCK_CLIENT};

/// The running clients.
pub(crate) struct Clients {
    context: Arc<ClientContext>,
    /// Clients that send requests until shutdown.
    workers: Vec<JoinHandle<()>>,
    /// Watch clients, which run until they have seen all writes.
    watchers: Vec<JoinHandle<()>>,
}

/// Spawns `work` on a new node with the address 10.0.`subnet`.`number`.
pub(crate) fn spawn_on_node(
    name: &str,
    subnet: u8,
    number: u64,
    work: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    let ip = Ipv4Addr::new(10, 0, subnet, u8::try_from(number).expect("a host number fits in one byte"));
    Handle::current().create_node().name(name).ip(ip.into()).build().spawn(work)
}

impl Clients {
    /// Starts all clients that the options enable, and the cluster operators.
    ///
    /// The start order is part of a seed's meaning, including that maintenance clients start earlier in single-member
    /// runs. New client types must therefore start last.
    pub(crate) fn start(context: &Arc<ClientContext>, start_operators: impl FnOnce() -> Vec<JoinHandle<()>>) -> Self {
        let options = &context.options;
        let is_multi_member = context.options.kind.is_multi_member();
        let client = |id: u64| spawn_on_node(&format!("client {id}"), 1, id + 1, Client::new(id, context).run());
        let holder = |id: u64| {
            spawn_on_node(&format!("holder {id}"), 2, id - FIRST_LEASE_CLIENT + 1, LeaseHolder::new(id, context).run())
        };
        let watcher = |id: u64| spawn_on_node(&format!("watcher {id}"), 3, id + 1, Watcher::new(id, context).run());
        let mut workers: Vec<_> = (0..options.load.clients).map(client).collect();
        if !is_multi_member {
            workers.extend(start_maintenance(context));
        }
        workers.extend((FIRST_LEASE_CLIENT..FIRST_LEASE_CLIENT + options.load.lease_clients).map(holder));
        workers.extend(start_operators());
        let watchers = (0..options.watch.clients).map(watcher).collect();
        if is_multi_member {
            workers.extend(start_maintenance(context));
        }
        if let Some(users) = context.users() {
            workers.extend(users.start(context));
        }
        let locker = |index: u64| {
            let id = FIRST_LOCK_CLIENT + index;
            spawn_on_node(&format!("locker {id}"), 10, index + 1, Locker::new(id, context).run())
        };
        workers.extend((0..options.lock_clients).map(locker));
        if options.features.floods {
            workers.push(spawn_on_node("flood", 11, 1, super::flood::run(Arc::clone(context))));
        }
        if options.features.prefix_quotas {
            workers.push(spawn_on_node("prefix quota", 12, 1, super::prefix_quota::run(Arc::clone(context))));
        }
        Self { context: Arc::clone(context), workers, watchers }
    }

    /// Signals shutdown. The future completes when all clients have stopped.
    pub(crate) fn stop(self) -> impl Future<Output = ()> + Send + 'static {
        self.context.shutdown.request();
        async move {
            for client in self.workers {
                client.await.expect("a panic ends the run");
            }
            self.context.shutdown.set_final_revision(self.context.recorder.newest_revision());
            for watcher in self.watchers {
                watcher.await.expect("a panic ends the run");
            }
        }
    }
}

/// Starts the snapshot client if the run has periodic maintenance, and the quota client if it has a backend quota.
fn start_maintenance(context: &Arc<ClientContext>) -> impl Iterator<Item = JoinHandle<()>> {
    let snapshot_client = (context.options.load.maintenance_millis > 0)
        .then(|| spawn_on_node("archivist", 5, 1, SnapshotClient::new(context).run()));
    let quota_client = (context.options.member.quota_bytes > 0)
        .then(|| spawn_on_node("steward", 4, 1, QuotaClient::new(context).run()));
    snapshot_client.into_iter().chain(quota_client)
}
