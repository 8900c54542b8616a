//! Snapshot transfers between members, as a database file and as rows.

use std::path::Path;

use axum::http::StatusCode;
use detcd_io::copier::{CopierHandle, copier};
use detcd_io::disk::MemoryDisk;
use detcd_io::store::backend::{Backend as _, RawRow};
use detcd_io::store::buckets::Bucket;
use detcd_io::store::memory::MemoryBackend;
use detcd_io::store::online_copy::Chunk;
use detcd_io::store::row_stream::{Frame, RowDecoder};

use super::*;

async fn copies(megabytes: u8) -> CopierHandle {
    let store = MemoryBackend::default();
    let rows: Vec<RawRow> = (0..megabytes)
        .map(|at| RawRow { bucket: Bucket::Key, key: vec![at; 17].into(), value: Some(vec![at; 1 << 20].into()) })
        .collect();
    store.load(&rows).await.unwrap();
    let disk = MemoryDisk::new();
    detcd_io::disk::Disk::create_dir_all(&disk, Path::new("snap")).await.unwrap();
    let (copier, copies) = copier(store, disk, Path::new("snap"), Chunk::USUAL, Arc::default());
    tokio::spawn(copier.run());
    copies
}

async fn copy(megabytes: u8) -> StoreCopy {
    copies(megabytes).await.make().await.unwrap()
}

async fn bytes_of(copy: &StoreCopy) -> Vec<u8> {
    copy.read(0, usize::try_from(copy.size_bytes()).unwrap()).await.unwrap().to_vec()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_arrives_whole_and_its_sender_is_told_what_became_of_it() {
    let (mut a, mut b) = (Talker::new(1).await, Talker::new(2).await);
    a.knows(&[&b]);
    for verdict in [Ok(()), Err(SnapshotRefused::Refused("no".to_owned()))] {
        let copy = copy(20).await;
        let bytes = bytes_of(&copy).await;
        assert!(20 << 20 < bytes.len());
        a.network.send_snapshot(b.id, snapshot(9), copy);
        let Incoming::Snapshot { from, message, store: SentStore::File(path), answer } = b.next().await else {
            panic!("not a snapshot")
        };
        assert_eq!((from, message), (a.id, snapshot(9)));
        assert_eq!(std::fs::read(&path).unwrap(), bytes);
        assert_eq!(path.parent(), Some(b.snap.path()));
        answer.send(verdict.clone()).unwrap();
        loop {
            if let Incoming::SnapshotSent { to, is_received } = a.next().await {
                assert_eq!((to, is_received), (b.id, verdict.is_ok()));
                break;
            }
        }
    }
    // Sending to an unknown member is reported as a failure.
    a.network.send_snapshot(MemberId(9), snapshot(9), copy(1).await);
    loop {
        if let Incoming::SnapshotSent { to, is_received } = a.next().await {
            break assert_eq!((to, is_received), (MemberId(9), false));
        }
    }
}

async fn is_received(sender: &mut Talker) -> bool {
    loop {
        if let Incoming::SnapshotSent { is_received, .. } = sender.next().await {
            return is_received;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_are_handed_on_while_they_arrive_and_may_be_refused_at_once() {
    let (mut a, mut b, copies) = (Talker::new(1).await, Talker::new(2).await, copies(40).await);
    a.knows(&[&b]);
    for is_wanted in [true, false] {
        a.network.send_snapshot(b.id, snapshot(9), copies.stream(Format::Rows).await.unwrap());
        let Incoming::Snapshot { store: SentStore::Rows(mut parts), answer, .. } = b.next().await else {
            panic!("no rows")
        };
        let (mut decoder, mut rows) = (RowDecoder::default(), 0);
        while is_wanted && let Some(part) = parts.recv().await {
            decoder.feed(&part);
            while let Some(Frame::Rows(more)) = decoder.read().unwrap() {
                rows += more.len();
            }
        }
        drop(parts);
        answer.send(if is_wanted { Ok(()) } else { Err(SnapshotRefused::Stopping) }).unwrap();
        assert_eq!((is_received(&mut a).await, rows), (is_wanted, if is_wanted { 40 } else { 0 }));
    }
    assert_eq!(std::fs::read_dir(b.snap.path()).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_are_for_those_who_say_that_they_take_them() {
    let (a, b) = (Talker::new(1).await, Talker::new(2).await);
    a.knows(&[&b]);
    assert_eq!(a.network.snapshot_format(b.id), Format::Bbolt);
    b.knows(&[&a]);
    a.is_heard_by(&b).await;
    assert_eq!(a.network.snapshot_format(b.id), Format::Rows);
    // The peer is replaced by etcd, which sends no format header.
    answer_to(&a, &request("POST /raft", &format!("{INTRODUCTION}X-PeerURLs: http://127.0.0.1:1\r\n"), b"")).await;
    assert_eq!(a.network.snapshot_format(b.id), Format::Bbolt);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_no_path_for_rows_gets_a_file_next() {
    let (mut a, mut b) = (Talker::new(1).await, Talker::new(2).await);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    b.address = listener.local_addr().unwrap().to_string();
    let not_found = axum::Router::new().fallback(async |_: Bytes| StatusCode::NOT_FOUND);
    tokio::spawn(serve::serve(Listener::of(listener), not_found, std::future::pending));
    a.knows(&[&b]);
    a.network.peer(b.id).unwrap().snapshots.set_format(Format::Rows);
    a.network.send_snapshot(b.id, snapshot(9), copies(0).await.stream(Format::Rows).await.unwrap());
    assert!(!is_received(&mut a).await);
    assert_eq!(a.network.snapshot_format(b.id), Format::Bbolt);
}
