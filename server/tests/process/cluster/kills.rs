//! Repeatedly kills or pauses the leader of three members under load. `KILLS=n` sets the number of rounds.

use std::time::Duration;

use nix::sys::signal::Signal;

use super::Cluster;
use super::load::Load;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_or_pausing_leaders_under_load_loses_no_writes() {
    let rounds: u32 = std::env::var("KILLS").ok().and_then(|kills| kills.parse().ok()).unwrap_or(3);
    let mut cluster = Cluster::start(3).await;
    let load = Load::start(&cluster, cluster.follower().await);
    for round in 0..rounds {
        load.wait_for_writes(60).await;
        let leader = cluster.leader().await;
        if round % 3 == 1 {
            // A paused leader does not know that it was deposed. It must not serve stale reads when it resumes.
            cluster.nodes[leader].pause();
            tokio::time::sleep(Duration::from_secs(3)).await;
            cluster.leader_except(Some(leader)).await;
            cluster.nodes[leader].signal(Signal::SIGCONT);
        } else {
            cluster.nodes[leader].kill();
            cluster.leader_except(Some(leader)).await;
            load.wait_for_writes(30).await;
            cluster.nodes[leader].start().await;
        }
    }
    load.wait_for_writes(60).await;
    for node in &cluster.nodes {
        node.signal(Signal::SIGKILL);
    }
    for node in &mut cluster.nodes {
        node.wait_for_exit();
        node.spawn();
    }
    for node in &mut cluster.nodes {
        node.wait_until_serving().await;
    }
    load.wait_for_writes(60).await;
    println!("{rounds} failovers, {}", load.check(&cluster).await);
}
