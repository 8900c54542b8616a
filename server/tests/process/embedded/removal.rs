//! A removed member reports its removal after a restart too.

use std::time::Duration;

use detcd_embed::proto::etcdserverpb as pb;
use detcd_embed::proto::etcdserverpb::cluster_client::ClusterClient;
use detcd_embed::{Config, ErrorKind, Server};
use tempfile::TempDir;

use super::{config, put};
use crate::member::{TestDir, free_port};

fn peer_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

/// Starts member `a` alone, with a trimmed Raft log, and adds the member `b`. Also returns `--initial-cluster` for `b`.
async fn add_second(
    directory: &TempDir,
    url: &str,
    is_learner: bool,
) -> (Config, Server, pb::MemberAddResponse, String) {
    let own_url = peer_url();
    let config = config(directory).peer_url(&own_url).flag("name", "a").flag("strict-reconfig-check", "false");
    let config = config.flag("snapshot-count", "2").flag("snapshot-catchup-entries", "1");
    let server = Server::start(&config).unwrap();
    for _ in 0..10 {
        put(&server, "a").await.unwrap();
    }
    let request = pb::MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner };
    let added = ClusterClient::new(server.channel()).member_add(request).await.unwrap().into_inner();
    (config, server, added, format!("a={own_url},b={url}"))
}

async fn assert_removed(server: &Server) {
    let error = tokio::time::timeout(Duration::from_secs(30), server.stopped()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Removed, "{error}");
}

#[tokio::test]
async fn removed_leader_reports_its_removal_after_a_restart() {
    let (directory, other, url) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), peer_url());
    let (leader_config, leader, added, cluster) = add_second(&directory, &url, false).await;
    let joining = config(&other).peer_url(&url).flag("name", "b").flag("initial-cluster", cluster);
    let joining = joining.flag("strict-reconfig-check", "false");
    let follower = Server::start(&joining.flag("initial-cluster-state", "existing")).unwrap();
    follower.ready().await.unwrap();
    let request = pb::MemberRemoveRequest { id: added.header.unwrap().member_id };
    ClusterClient::new(follower.channel()).member_remove(request).await.unwrap();
    assert_removed(&leader).await;
    assert_removed(&Server::start(&leader_config).unwrap()).await;
}

#[tokio::test]
async fn learner_removed_before_its_first_snapshot_stops_after_a_restart() {
    let (directory, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut learner = TestDir::cluster_member(other.path(), "b", free_port(), free_port());
    let (_, leader, added, cluster) = add_second(&directory, &learner.peer_url(), true).await;
    learner.set_initial_cluster(&cluster, "existing");
    // The learner does not listen on its advertised URL, so no snapshot reaches it.
    learner.add_args(&["--listen-peer-urls", &peer_url()]);
    let process = learner.spawn();
    learner.wait_for_log("established TCP streaming connection").await;
    drop(process);
    let request = pb::MemberRemoveRequest { id: added.member.unwrap().id };
    ClusterClient::new(leader.channel()).member_remove(request).await.unwrap();
    assert_eq!(learner.spawn().wait().code(), Some(0), "{}", learner.log());
    assert!(learner.log().contains("permanently removed"), "{}", learner.log());
    assert_removed(&Server::start(&config(&other)).unwrap()).await;
}
