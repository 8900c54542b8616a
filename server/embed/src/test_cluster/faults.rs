//! Injects faults into a test cluster, and heals them.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::future::join_all;

use super::backup::Backup;
use super::{TestCluster, requests, with_timeout};
use crate::error::{Error, ErrorKind};

/// An event that clients of a production cluster must survive.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Fault {
    /// This many puts, deletes or transactions commit, but return `Unavailable: etcdserver: request timed out`. One
    /// that changes no key counts only if a concurrent write raises the revision. Replaces an earlier count.
    AmbiguousWrites(u32),
    /// Watchers get no new events until [`Self::Compact`] drops them or [`TestCluster::heal`] sends them.
    StallWatchers,
    /// Puts and deletes `/detcd-fault/compact`, and compacts before watchers see that. They are canceled as compacted,
    /// on a partitioned member when it is healed.
    Compact,
    /// The lease with this ID expires now.
    ExpireLease(i64),
    /// Every lease expires now.
    ExpireAllLeases,
    /// A member crashes. If it is the leader, the others fail over.
    Kill(Target),
    /// A member loses its peers but keeps its clients. Its serializable reads and watches become stale.
    Partition(Target),
    /// Raises the NOSPACE alarm, so puts and lease grants fail.
    NoSpace,
    /// Restarts all members from the last [`TestCluster::backup`], so the revision moves back. Heals all other faults.
    Restore,
}

/// The member that a [`Fault`] affects.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Target {
    /// The current leader.
    Leader,
    /// The [available](TestCluster::available) follower with the lowest index.
    Follower,
    /// The member with this index.
    Member(usize),
}

impl TestCluster {
    /// Injects a fault, and returns once it is in effect. Different faults combine until [`Self::heal`].
    ///
    /// # Errors
    /// The fault needs a quorum, member, lease or backup that the cluster lacks.
    pub async fn inject(&mut self, fault: Fault) -> Result<(), Error> {
        with_timeout(async {
            match fault {
                Fault::AmbiguousWrites(count) => {
                    for member in self.running_contexts() {
                        member.inject_ambiguous_writes(Arc::clone(&self.ambiguous_writes));
                    }
                    self.ambiguous_writes.store(count, Relaxed);
                }
                Fault::StallWatchers => self.stall_watchers().await,
                Fault::Compact => self.compact_past_watchers().await?,
                Fault::ExpireLease(id) => self.on_leader(|leader| requests::revoke_lease(leader, id)).await?,
                Fault::ExpireAllLeases => self.on_leader(requests::revoke_all_leases).await?,
                Fault::Kill(target) => self.member(self.resolve(target).await?).kill().await?,
                Fault::Partition(_) if self.members.len() == 1 => {
                    return Err(ErrorKind::Rejected.with("a single member has no peers; start three members"));
                }
                Fault::Partition(target) => {
                    let index = self.resolve(target).await?;
                    self.members[index].is_partitioned = true;
                    self.update_partitions();
                }
                Fault::NoSpace => self.on_leader(requests::raise_nospace).await?,
                Fault::Restore => self.restore().await?,
            }
            Ok(())
        })
        .await
    }

    /// Saves the current state for [`Fault::Restore`]. Clients are not affected.
    ///
    /// # Errors
    /// The cluster has no quorum, or the disk is full.
    pub async fn backup(&mut self) -> Result<(), Error> {
        let (_, leader) = with_timeout(self.leader_context()).await?;
        self.backup = Some(with_timeout(Backup::save(&leader, self.directory.path())).await?);
        Ok(())
    }

    /// Ends all faults and restarts stopped members. Returns once every member has caught up.
    ///
    /// # Errors
    /// A member failed, or a client removed it from the cluster.
    pub async fn heal(&mut self) -> Result<(), Error> {
        self.ambiguous_writes.store(0, Relaxed);
        self.members.iter_mut().for_each(|member| member.is_partitioned = false);
        self.update_partitions();
        with_timeout(async {
            self.restart_stopped().await?;
            self.on_leader(requests::disarm_alarms).await?;
            for member in self.running_contexts() {
                resume_watchers(&member).await;
            }
            Ok(())
        })
        .await
    }

    /// Heals the cluster, disables authentication, and deletes all keys, history, leases, users, roles and the backup.
    ///
    /// Clients stay connected, and the revision does not move back. For revision 1, start a new cluster.
    ///
    /// # Errors
    /// As for [`Self::heal`].
    pub async fn reset(&mut self) -> Result<(), Error> {
        self.backup = None;
        self.heal().await?;
        with_timeout(self.on_leader(requests::delete_everything)).await
    }

    /// Sends requests to the leader, and waits until all available members have applied them.
    async fn on_leader<F: Future<Output = Result<(), Error>>>(
        &self,
        send: impl FnOnce(super::Context) -> F,
    ) -> Result<(), Error> {
        let (_, leader) = self.leader_context().await?;
        requests::catch_up(leader.clone()).await;
        send(leader).await?;
        join_all(self.available_contexts().into_iter().map(|(_, member)| requests::catch_up(member))).await;
        Ok(())
    }

    async fn resolve(&self, target: Target) -> Result<usize, Error> {
        match target {
            Target::Leader => self.leader().await,
            Target::Follower => {
                let leader = self.leader().await?;
                let follower = self.available().into_iter().find(|index| *index != leader);
                follower.ok_or_else(|| ErrorKind::Rejected.with("the cluster has no follower; start three members"))
            }
            Target::Member(index) if index < self.members.len() => Ok(index),
            Target::Member(index) => {
                Err(ErrorKind::Rejected
                    .with(format!("there is no member {index}; use 0 to {}", self.members.len() - 1)))
            }
        }
    }

    fn update_partitions(&self) {
        for member in &self.members {
            let unreachable = self.members.iter().filter(|peer| member.is_partitioned || peer.is_partitioned);
            member.unreachable_peers.send_replace(unreachable.map(|peer| peer.peer_url.clone()).collect());
        }
    }

    async fn stall_watchers(&self) {
        for member in self.running_contexts() {
            member.fanout().set_stalled(true).await;
        }
    }

    async fn compact_past_watchers(&self) -> Result<(), Error> {
        if self.leader_context().await?.1.store().alarms().iter().next().is_some() {
            return Err(
                ErrorKind::Rejected.with("this fault needs a write, which an alarm prevents; heal the cluster first")
            );
        }
        self.stall_watchers().await;
        let result = self.on_leader(requests::advance_and_compact).await;
        // A partitioned member stays stalled until it has applied the compaction.
        for (_, member) in self.available_contexts() {
            resume_watchers(&member).await;
        }
        result
    }

    async fn restore(&mut self) -> Result<(), Error> {
        let backup = self.backup.as_ref();
        let backup = backup.ok_or_else(|| ErrorKind::Rejected.with("there is no backup to restore; take one first"))?;
        self.members.iter().for_each(|member| member.server.handle.abort());
        for member in &self.members {
            member.server.stopped().await?;
            backup.restore(&member.peer_url, &member.data_dir).await?;
        }
        self.heal().await
    }
}

/// Ends a stall of the member's watchers. A member may hold a compaction back so that watchers can still read past it,
/// but an injected compaction must cancel them.
async fn resume_watchers(member: &super::Context) {
    member.store().release_compaction(member.store().compacted());
    member.fanout().set_stalled(false).await;
}
