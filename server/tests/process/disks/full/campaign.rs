//! Disks are filled at random moments of a mixed workload: `make full-disk-test`. Without `FILLS` it runs a sample.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use detcd_io::entropy::Entropy;
use nix::sys::signal::Signal;

use super::workload::{Ledger, compact, put};
use super::{DISK_MEBIBYTES, MEBIBYTE, Node, SKIPPED, TIMEOUT, start_cluster};

/// More than a follower can buffer in its reserves.
const LONG_BYTES: u64 = 200 * MEBIBYTE;

/// Whose disk is filled.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Victim {
    SingleMember,
    Leader,
    Follower,
    AllMembers,
}

struct Campaign {
    nodes: Vec<Node>,
    ledger: Arc<Ledger>,
    rng: Entropy,
    /// How often each situation was reached.
    seen: BTreeMap<String, u64>,
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap())
}

impl Campaign {
    fn record(&mut self, situation: impl Into<String>) {
        *self.seen.entry(situation.into()).or_default() += 1;
    }

    async fn victims(&mut self, victim: Victim) -> Vec<usize> {
        let (count, started) = (self.nodes.len(), Instant::now());
        if matches!(victim, Victim::SingleMember | Victim::AllMembers) {
            return (0..count).collect();
        }
        for number in (0..count).cycle() {
            let status = self.nodes[number].status().await;
            if status.leader == status.header.unwrap().member_id {
                return vec![(number + usize::from(victim == Victim::Follower)) % count];
            }
            assert!(started.elapsed() < TIMEOUT, "no leader");
        }
        unreachable!("the cycle is endless")
    }

    /// Keeps the disks full until `bytes` were written or, if no member has space left, a write was refused.
    async fn hold(&mut self, victims: &[usize], bytes: u64, refills: bool) {
        let load = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
        let (start, status) = (load(&self.ledger.bytes), load(&self.ledger.refused));
        let mut progress = (start, Instant::now());
        while progress.0 < start + bytes {
            if victims.len() == self.nodes.len() && status < load(&self.ledger.refused) {
                return;
            }
            if progress.0 < load(&self.ledger.bytes) {
                progress = (load(&self.ledger.bytes), Instant::now());
            }
            assert!(progress.1.elapsed() < TIMEOUT, "writes stalled\n{}", self.nodes[victims[0]].log_tail());
            self.nodes.iter_mut().for_each(Node::assert_running);
            victims.iter().filter(|_| refills).for_each(|victim| self.nodes[*victim].disk.fill());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn check_while_full(&mut self, victim: Victim, victims: &[usize]) {
        let chosen = victims[self.rng.draw(0, victims.len() as u64 - 1) as usize];
        self.nodes[chosen].count(true).await;
        let is_full = self.nodes[chosen].gauge_is_set("etcd_disk_full");
        for (gauge, situation) in
            [("etcd_disk_full", "refused writes"), ("etcd_disk_reserve_exhausted", "used up its reserve")]
        {
            if self.nodes[chosen].gauge_is_set(gauge) {
                self.record(format!("{victim:?} {situation}"));
            }
        }
        if self.rng.draw(0, 2) == 0 {
            let signal = if self.rng.draw(0, 1) == 0 { Signal::SIGKILL } else { Signal::SIGTERM };
            self.nodes[chosen].stop(signal);
            self.nodes[chosen].disk.fill();
            self.nodes[chosen].spawn();
            self.nodes[chosen].count(true).await;
            self.record(format!("{victim:?} restarted on the full disk"));
        }
        // A member that cannot store the newest entries cannot serve linearizable reads. The rest of its cluster can.
        let healthy = (0..self.nodes.len()).find(|number| !victims.contains(number));
        let node = &mut self.nodes[healthy.unwrap_or(chosen)];
        node.count(false).await;
        if healthy.is_some() {
            node.wait_until_writable().await;
        } else if is_full {
            node.eventually("compaction on the reserve", async |node| compact(&node.channel, true).await).await;
        }
    }

    async fn round(&mut self, victim: Victim, is_sample: bool) {
        let channels = self.nodes.iter().cycle().take(3).map(|node| node.channel.clone());
        let clients = channels.map(|channel| Arc::clone(&self.ledger).run(channel, self.rng.draw(0, u64::MAX)));
        let clients: Vec<_> = clients.map(tokio::spawn).collect();
        tokio::time::sleep(Duration::from_millis(self.rng.draw(0, 500))).await;
        let victims = self.victims(victim).await;
        // Half of the time, another program keeps taking any freed space. Otherwise a little space may be left.
        let refills = self.rng.draw(0, 1) == 0;
        for number in &victims {
            self.nodes[*number].disk.fill();
            if !refills {
                self.nodes[*number].disk.free(self.rng.draw(0, 8 * MEBIBYTE));
            }
        }
        let is_long = !is_sample && self.rng.draw(1, if victim == Victim::SingleMember { 2 } else { 12 }) == 1;
        let bytes = if is_long { LONG_BYTES } else { self.rng.draw(1, 12 * MEBIBYTE) };
        self.hold(&victims, bytes, refills).await;
        self.check_while_full(victim, &victims).await;
        victims.iter().for_each(|number| self.nodes[*number].disk.free(u64::MAX));
        for client in clients {
            client.abort();
            assert!(client.await.unwrap_err().is_cancelled());
        }
        for node in &mut self.nodes {
            node.eventually("recovery", async |node| node.kv().put(put("probe", 1)).await).await;
            node.eventually("check", async |node| self.ledger.check(&node.channel).await).await;
        }
        self.record(format!("{victim:?} filled"));
    }
}

async fn run(members: usize, victims: &[Victim]) {
    let (fills, seed) = (env_number("FILLS"), env_number("SEED").unwrap_or(1));
    let directory = tempfile::tempdir().unwrap();
    let nodes = (0..members).map(|number| Node::new(directory.path(), &format!("m{number}"), DISK_MEBIBYTES));
    let Some(mut nodes) = nodes.collect::<Option<Vec<_>>>() else {
        assert!(fills.is_none(), "{SKIPPED}");
        return eprintln!("{SKIPPED}");
    };
    start_cluster(&mut nodes).await;
    let mut campaign = Campaign { nodes, ledger: Arc::default(), rng: Entropy::seeded(seed), seen: BTreeMap::new() };
    // Each of the two tests runs half of the fills.
    let rounds = fills.map_or(3, |fills| fills.div_ceil(2));
    for (round, victim) in (1..=rounds).zip(victims.iter().cycle()) {
        eprintln!("seed {seed}, fill {round} of {rounds}: {victim:?}");
        campaign.round(*victim, fills.is_none()).await;
    }
    let Ledger { acknowledged, refused: status, bytes, .. } = &*campaign.ledger;
    eprintln!("{acknowledged:?} acknowledged writes ({bytes:?} bytes), none lost; {status:?} refused");
    eprintln!("{:#?}", campaign.seen);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_single_member_survives_full_disks_at_random_moments() {
    run(1, &[Victim::SingleMember]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_cluster_survives_full_disks_at_random_moments() {
    run(3, &[Victim::Leader, Victim::Follower, Victim::AllMembers, Victim::Leader, Victim::Follower]).await;
}
