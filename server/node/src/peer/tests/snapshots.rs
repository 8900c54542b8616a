//! Snapshot transfers between members, as a database file and as rows.

use std::path::Path;

use axum::http::StatusCode;
use detcd_io::copier::{CopierHandle, copier};
use detcd_io::disk::MemoryDisk;
use detcd_io::store::backend::{Backend as _, RawRow};
use detcd_io::store::buckets::Bucket;
use detcd_io::store::memory::MemoryBackend;
use detcd_io::store::online_copy::ChunkLimits;
use detcd_io::store::row_stream::{Frame, RowDecoder};

use super::*;

async fn start_copier(megabytes: u8) -> CopierHandle {
    let store = MemoryBackend::default();
    let rows: Vec<RawRow> = (0..megabytes)
        .map(|index| RawRow {
            bucket: Bucket::Key,
            key: vec![index; 17].into(),
            value: Some(vec![index; 1 << 20].into()),
        })
        .collect();
    store.load(&rows).await.unwrap();
    let disk = MemoryDisk::new();
    detcd_io::disk::Disk::create_dir_all(&disk, Path::new("snap")).await.unwrap();
    let (copier, copies) = copier(store, disk, Path::new("snap"), ChunkLimits::DEFAULT, Arc::default());
    tokio::spawn(copier.run());
    copies
}

async fn make_snapshot(megabytes: u8) -> StoreCopy {
    start_copier(megabytes).await.create().await.unwrap()
}

async fn bytes_of(copy: &StoreCopy) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let chunk @ [_, ..] = &copy.read(1 << 20).await.unwrap()[..] {
        bytes.extend_from_slice(chunk);
    }
    bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_arrives_intact_and_sender_learns_the_outcome() {
    let (mut a, mut b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    for outcome in [Ok(()), Err(SnapshotRefused::Refused("no".to_owned()))] {
        let copy = make_snapshot(20).await;
        let bytes = bytes_of(&make_snapshot(20).await).await;
        assert!(20 << 20 < bytes.len());
        a.network.send_snapshot(b.id, snapshot(9), copy);
        let Incoming::Snapshot { from, message, store: SnapshotBody::File(path), responder } = b.next_incoming().await
        else {
            panic!("not a snapshot")
        };
        assert_eq!((from, message), (a.id, snapshot(9)));
        assert_eq!(std::fs::read(&path).unwrap(), bytes);
        assert_eq!(path.parent(), Some(b.snap.path()));
        responder.send(outcome.clone()).unwrap();
        loop {
            if let Incoming::SnapshotSent { to, is_received } = a.next_incoming().await {
                assert_eq!((to, is_received), (b.id, outcome.is_ok()));
                break;
            }
        }
    }
    // Sending to an unknown member is reported as a failure.
    a.network.send_snapshot(MemberId(9), snapshot(9), make_snapshot(1).await);
    loop {
        if let Incoming::SnapshotSent { to, is_received } = a.next_incoming().await {
            break assert_eq!((to, is_received), (MemberId(9), false));
        }
    }
}

async fn wait_for_snapshot_result(sender: &mut TestPeer) -> bool {
    loop {
        if let Incoming::SnapshotSent { is_received, .. } = sender.next_incoming().await {
            return is_received;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_are_streamed_and_can_be_rejected_early() {
    let (mut a, mut b, copies) = (TestPeer::new(1).await, TestPeer::new(2).await, start_copier(40).await);
    a.set_peers(&[&b]);
    for is_wanted in [true, false] {
        a.network.send_snapshot(b.id, snapshot(9), copies.stream(Format::Rows).await.unwrap());
        let Incoming::Snapshot { store: SnapshotBody::Rows(mut chunks), responder, .. } = b.next_incoming().await
        else {
            panic!("expected a row snapshot")
        };
        let (mut decoder, mut rows) = (RowDecoder::default(), 0);
        while is_wanted && let Some(chunk) = chunks.recv().await {
            decoder.feed(&chunk);
            while let Some(Frame::Rows(batch)) = decoder.read().unwrap() {
                rows += batch.len();
            }
        }
        drop(chunks);
        responder.send(if is_wanted { Ok(()) } else { Err(SnapshotRefused::Stopping) }).unwrap();
        assert_eq!((wait_for_snapshot_result(&mut a).await, rows), (is_wanted, if is_wanted { 40 } else { 0 }));
    }
    assert_eq!(std::fs::read_dir(b.snap.path()).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_format_is_used_only_if_the_peer_advertises_it() {
    let (a, b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    a.set_peers(&[&b]);
    assert_eq!(a.network.snapshot_format(b.id), Format::Bbolt);
    b.set_peers(&[&a]);
    a.wait_for_streams_to(&b).await;
    assert_eq!(a.network.snapshot_format(b.id), Format::Rows);
    // The peer is replaced by etcd, which sends no format header.
    raw_exchange(&a, &request("POST /raft", &format!("{PEER_HEADERS}X-PeerURLs: http://127.0.0.1:1\r\n"), b"")).await;
    assert_eq!(a.network.snapshot_format(b.id), Format::Bbolt);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_format_falls_back_to_file_after_404() {
    let (mut a, mut b) = (TestPeer::new(1).await, TestPeer::new(2).await);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    b.address = listener.local_addr().unwrap().to_string();
    let not_found = axum::Router::new().fallback(async |_: Bytes| StatusCode::NOT_FOUND);
    tokio::spawn(serve::serve(Listener::for_test(listener), not_found, std::future::pending));
    a.set_peers(&[&b]);
    a.network.peer(b.id).unwrap().snapshots.set_format(Format::Rows);
    a.network.send_snapshot(b.id, snapshot(9), start_copier(0).await.stream(Format::Rows).await.unwrap());
    assert!(!wait_for_snapshot_result(&mut a).await);
    assert_eq!(a.network.snapshot_format(b.id), Format::Bbolt);
}
