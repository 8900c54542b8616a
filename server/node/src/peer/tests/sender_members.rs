//! The membership of an unknown sender, from detcd and from etcd.

use detcd_core::integrity::{KnownMembers, SenderMembers};

use super::*;

async fn members_at(local: &TestPeer, id: MemberId, address: &str) -> SenderMembers {
    local.network.add_unknown_peer(id, &format!("http://{address}"));
    let poll = async {
        loop {
            match local.network.members_of(id) {
                Some(members) => return members,
                None => sleep(Duration::from_millis(5)).await,
            }
        }
    };
    timeout(TEST_TIMEOUT, poll).await.expect("the sender responds")
}

#[tokio::test]
async fn members_of_an_unknown_sender_are_fetched_from_detcd_and_from_etcd() {
    let (local, detcd) = (TestPeer::new(1).await, TestPeer::new(2).await);
    assert_eq!(members_at(&local, detcd.id, &detcd.address).await, SenderMembers::Complete(KnownMembers::default()));

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let list = async || r#"[{"id":3,"peerURLs":["http://127.0.0.1:1"],"name":"etcd"}]"#;
    let etcd = axum::Router::new().route("/members", axum::routing::get(list));
    tokio::spawn(serve::serve(Listener::for_test(listener), etcd, std::future::pending));
    assert_eq!(members_at(&local, MemberId(3), &address).await, SenderMembers::CurrentOnly([MemberId(3)].into()));
}
