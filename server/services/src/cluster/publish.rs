//! Publishes a member's attributes (name and client URLs) after a start, and maintains the cluster version.
//!
//! Both go through Raft like any request, in the same order as in etcd. Clients are served only after the attributes
//! are applied, unless a full disk prevents that. A member's first start also waits for the cluster version and for its
//! peers.

use std::time::Duration;

use detcd_common::log::repeats::LogLimiter;
use detcd_core::membership::Version;
use detcd_io::codec::entry::Field;
use detcd_io::store::backend::Backend;
use detcd_proto::membershippb;

use crate::cluster::downgrade;
use crate::context::ServerContext;
use crate::proposals::Proposer;
use crate::read_index::read_barrier;
use crate::request::caller::Caller;
use crate::task;

/// The cluster version when all members run this release.
pub const CLUSTER_VERSION: Version = Version::new(3, 7, 0);

/// The cluster version assumed while member versions are unknown, as in etcd.
pub const MIN_CLUSTER_VERSION: Version = Version::new(3, 0, 0);

/// The interval between checks of the members' versions, as in etcd.
const VERSION_CHECK_INTERVAL: Duration = Duration::from_secs(4);

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of distinct failure reasons logged per interval.
const LOGGED_REASONS_MAX: usize = 8;

/// The interval at which to poll for the first leader. Short, because clients are not served until there is one.
const LEADER_POLL: Duration = Duration::from_millis(10);

/// Short, because every first start waits for it.
const SETTLED_POLL: Duration = Duration::from_millis(1);

/// Returns when the member may serve clients.
pub async fn publish<B: Backend>(member: &ServerContext<B>, client_urls: &[String], keeps_version: bool) {
    let is_first_start = !has_published(member) || member.store().membership().cluster_version().is_none();
    publish_unless_full(member, client_urls).await;
    let context = member.clone();
    task::spawn(async move { monitor_cluster_version(&context, keeps_version).await });
    if is_first_start {
        // A peer that has died since it published must not keep this member from serving.
        let _ = tokio::time::timeout(member.limits().failover_timeout, settled(member)).await;
    }
}

fn has_published<B: Backend>(member: &ServerContext<B>) -> bool {
    member.store().membership().get(member.identity().member).is_some_and(|local_id| !local_id.name.is_empty())
}

/// Returns once the cluster has a version, and every started peer is connected.
///
/// Scripts read `/version` as soon as members are ready, and add a member five seconds later, which requires
/// connections of that age.
async fn settled<B: Backend>(member: &ServerContext<B>) {
    let is_settled = || {
        let membership = member.store().membership();
        let mut started = membership.iter().filter(|peer| !peer.name.is_empty() && peer.id != member.identity().member);
        membership.cluster_version().is_some() && started.all(|peer| member.transport().active_since(peer.id).is_some())
    };
    while !is_settled() {
        tokio::time::sleep(SETTLED_POLL).await;
    }
}

async fn publish_unless_full<B: Backend>(member: &ServerContext<B>, client_urls: &[String]) {
    tokio::select! {
        biased;
        () = publish_attributes(member, client_urls) => return,
        () = blocked_by_full_disk(member) => {}
    }
    tracing::warn!("the disk is full; serving reads before the member's attributes are published");
    let (member, client_urls) = (member.clone(), client_urls.to_vec());
    task::spawn(async move {
        tokio::select! {
            biased;
            () = member.driver().stopped() => {}
            () = publish_attributes(&member, &client_urls) => {}
        }
    });
}

/// Returns once a previously published member cannot write entries, and has caught up as far as it can.
async fn blocked_by_full_disk<B: Backend>(member: &ServerContext<B>) {
    let state = member.driver().state();
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        if !state.is_reserve_exhausted() {
            continue;
        }
        // A new member's store may still lack the cluster's users and permissions.
        if !has_published(member) {
            continue;
        }
        // A follower that cannot store the leader's newest entries never passes the barrier.
        let barrier = async {
            while read_barrier(member, &Caller::MEMBER).await.is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        if tokio::time::timeout(member.limits().timeout, barrier).await.is_ok() || state.is_reserve_exhausted() {
            return;
        }
    }
}

/// Proposes this member's attributes until they are applied.
async fn publish_attributes<B: Backend>(member: &ServerContext<B>, client_urls: &[String]) {
    let attributes =
        membershippb::Attributes { name: member.identity().name.clone(), client_urls: client_urls.to_vec() };
    let request = membershippb::ClusterMemberAttrSetRequest {
        member_id: member.identity().member.0,
        member_attributes: Some(attributes),
    };
    // `propose` also waits for a leader, but polls less often. An entry from a leader must be durable first, or after a
    // crash this member would look wiped to itself, and would not vote.
    let state = member.driver().state();
    while state.leader().is_none() || state.has_only_bootstrap_entries() {
        tokio::time::sleep(LEADER_POLL).await;
    }
    loop {
        tokio::select! {
            biased;
            () = propose_until_applied(member, Field::ClusterMemberAttrSet, &request) => break,
            // The installed snapshot may contain the entry, which is then never applied on this member.
            () = member.store().next_installed() => {}
        }
    }
    tracing::info!("local-member-id" = %member.identity().member, "published local member to cluster through raft");
}

/// While this member is the leader, keeps the cluster version at the lowest member version. Checks every few seconds,
/// as etcd does, and more often until a version is set. Returns when the member stops.
pub async fn monitor_cluster_version<B: Backend>(member: &ServerContext<B>, keeps_version: bool) {
    let driver = member.driver();
    while !driver.is_closed() {
        if driver.state().leader_term().is_some()
            && let Some(version) = poll_cluster_version(member).await
            && !(keeps_version && is_upgrade(member.store().membership().cluster_version(), version))
        {
            let request = membershippb::ClusterVersionSetRequest { ver: version.to_string() };
            if let Err(status) =
                Proposer::new(member).propose(&Caller::MEMBER, Field::ClusterVersionSet, &request).await
            {
                tracing::warn!(%status, "failed to set cluster version; retrying");
            } else {
                tracing::info!(
                    "cluster-version" = format!("{}.{}", version.major, version.minor),
                    "cluster version is updated"
                );
            }
        }
        let interval = if member.store().membership().cluster_version().is_none() {
            RETRY_INTERVAL
        } else {
            VERSION_CHECK_INTERVAL
        };
        tokio::select! {
            biased;
            () = tokio::time::sleep(interval) => {}
            () = driver.stopped() => return,
        }
    }
}

/// Replacing the assumed version of a new cluster is not an upgrade.
fn is_upgrade(current: Option<Version>, next: Version) -> bool {
    current.is_some_and(|current| MIN_CLUSTER_VERSION < current && current < next)
}

/// Queries every peer's version, and returns the new cluster version if it should change.
async fn poll_cluster_version<B: Backend>(member: &ServerContext<B>) -> Option<Version> {
    let membership = member.store().membership();
    let mut oldest = Some(CLUSTER_VERSION);
    for response in member.query_peers(|client, urls| client.versions(urls)).await {
        let version = response.ok().map(|version| Version::new(version.server.major, version.server.minor, 0));
        oldest = oldest.zip(version).map(|(oldest, version)| oldest.min(version));
    }
    downgrade::next_cluster_version(membership.cluster_version(), oldest, membership.downgrade())
}

async fn propose_until_applied<B: Backend>(member: &ServerContext<B>, field: Field, message: &impl prost::Message) {
    let mut logged = LogLimiter::new(LOGGED_REASONS_MAX);
    while let Err(status) = Proposer::new(member).propose(&Caller::MEMBER, field, message).await {
        if logged.should_log(status.message().to_owned()) {
            tracing::warn!(%status, "failed to publish member attributes; retrying");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
