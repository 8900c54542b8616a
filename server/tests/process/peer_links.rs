//! Members whose peer URLs lead to another cluster or through an intermediary.

use tempfile::TempDir;

use crate::member::TestDir;

/// The two members of a cluster.
fn pair() -> ([TempDir; 2], [TestDir; 2]) {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [a, b] = directories.each_ref().map(|directory| TestDir::new(directory.path()));
    let cluster = format!("--initial-cluster=a={},b={}", a.peer_url(), b.peer_url());
    (directories, [a.with_args(&[&cluster]), b.with_args(&[&cluster, "--name=b"])])
}

#[tokio::test]
async fn id_mismatches_are_logged_as_bitnami_expects() {
    let (_directories, [a, b]) = pair();
    let b = b.with_args(&["--initial-cluster-token=other"]);
    let _members = [a.spawn(), b.spawn()];
    a.wait_for_log(r#""error":"cluster ID mismatch""#).await;

    let (log, response) = (a.log(), a.get(a.peer_port, "/raft/stream/message/1"));
    let peer = log.split(r#""remote-peer-id":""#).nth(1).unwrap().split('"').next().unwrap();
    let cluster = response.lines().find(|line| line.starts_with("X-Etcd-Cluster-Id")).unwrap();
    let headers = format!("{cluster}\r\nX-Server-Version: 3.7.5\r\nX-Raft-To: 1\r\n");
    a.request(a.peer_port, &format!("GET /raft/stream/message/{peer}"), &headers, b"");
    a.wait_for_log("ignored streaming request; ID mismatch").await;
}
