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

/// Reads a stream to its end, and returns its length in whole MiB.
async fn read_mebibytes(body: impl http_body::Body<Error: fmt::Debug>) -> usize {
    body.collect().await.unwrap().to_bytes().len() >> 20
}

#[tokio::test(start_paused = true)]
async fn resent_window_replaces_the_queued_one() {
    for kind in Kind::ALL {
        let (a, b) = (TestPeer::new(1).await, TestPeer::new(2).await);
        a.set_peers(&[&b]);
        let body = a.network.peer(b.id).unwrap().attach_stream(kind);
        for _ in 0..5 {
            (0..20).for_each(|index| a.network.send(b.id, append(index, 1 << 20)));
            sleep(Duration::from_millis(1)).await;
        }
        a.set_peers(&[]);
        assert_eq!(read_mebibytes(body).await, 22, "one window, and the two messages that were being written");
    }
}

#[tokio::test(start_paused = true)]
async fn resend_on_another_stream_discards_only_the_appends_from_its_index() {
    let (a, b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    let messages = a.network.peer(b.id).unwrap().attach_stream(Kind::Messages);
    (0..20).for_each(|index| a.network.send(b.id, append(index, 1 << 20)));
    a.network.send(b.id, Message::ReadIndexAnswered { term: Term(2), index: Index(1), token: vec![0; 1 << 20].into() });
    let _appends = a.network.peer(b.id).unwrap().attach_stream(Kind::Appends);
    let empty = Message::Append { term: Term(2), previous: LogPosition::ZERO, entries: Vec::new(), commit: Index(0) };
    a.network.send(b.id, empty);
    a.network.send(b.id, append(5, 1));
    a.set_peers(&[]);
    assert_eq!(read_mebibytes(messages).await, 5 + 1);
}

#[tokio::test]
async fn resend_discards_queued_posts() {
    let (a, b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    [0, 1, 2, 1].into_iter().for_each(|index| a.network.send(b.id, append(index, 1)));
    assert_eq!(a.network.peer(b.id).unwrap().posts.take().0, [append(0, 1), append(1, 1)]);
    let used = a.network.shared.inbox.memory().used(detcd_io::memory::Consumer::Peers);
    assert_eq!(used, 0);
}
