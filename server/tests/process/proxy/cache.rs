//! The cache of serializable ranges.

use detcd_proto::etcdserverpb as pb;

use super::Server;

#[tokio::test]
async fn cache_does_not_outlive_a_cluster_whose_id_term_and_revision_repeat() {
    let member = Server::member(&[]).await;
    let proxy = Server::proxy(&member.address(), &[]).await;
    let read = async |value: &str| {
        for revision in [0, 0, 2, 2] {
            let range = pb::RangeRequest { key: "k".into(), serializable: true, revision, ..Default::default() };
            assert_eq!(proxy.kv().range(range).await.unwrap().into_inner().kvs[0].value, value);
        }
    };
    member.put("old").await;
    proxy.test_dir.wait_for_log("health changed").await;
    read("old").await;
    assert!(proxy.get("/proxy/metrics").contains("cache_hits_total 2\n"));
    drop(member.process);
    std::fs::remove_dir_all(member.test_dir.data_dir()).unwrap();
    let (_restored, mut kv) = member.test_dir.start().await;
    kv.put(pb::PutRequest { key: "k".into(), value: "new".into(), ..Default::default() }).await.unwrap();
    read("new").await;
}
