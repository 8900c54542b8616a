//! A request that is slow says why.

use std::time::Duration;

use nix::sys::signal::Signal;

use super::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_that_waits_for_a_frozen_member_names_the_other_members() {
    let cluster = Cluster::of_with(2, &["--election-timeout=5000"]).await;
    let place = cluster.leader().await;
    let (leader, follower) = (&cluster.nodes[place], &cluster.nodes[1 - place]);
    follower.pause();
    tokio::join!(leader.put("a", "b"), async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        follower.signal(Signal::SIGCONT);
    });
    let log = leader.home.log();
    let line = log.lines().find(|line| line.contains("KV/Put")).unwrap_or_else(|| panic!("{log}"));
    for part in [r#""remote":"127.0.0.1:"#, r#""phases":"other members "#, "log sync ", r#""hint":"other members or"#] {
        assert!(line.contains(part), "{line}");
    }
}
