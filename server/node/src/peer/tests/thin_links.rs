//! A stream to a peer that reads slowly.

use http_body_util::BodyExt as _;

use super::*;

#[tokio::test(start_paused = true)]
async fn batch_that_advances_outlasts_the_write_timeout() {
    let (a, b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    let mut body = a.network.peer(b.id).unwrap().attach_stream(Kind::Appends);
    (0..10).for_each(|index| a.network.send(b.id, append(index, 200_000)));
    let mut received = 0;
    while received < 2_000_000 {
        received += body.frame().await.expect("the stream stays open").unwrap().into_data().unwrap().len();
        sleep(timeouts::write() / 2).await;
    }
}
