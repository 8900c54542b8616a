//! Tests the copier's slots: which copies hold one, for how long, and which requests are rejected.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use detcd_io::copier::{Copier, CopierHandle, CopyError, Format, StoreCopy, copier};
use detcd_io::disk::{Disk as _, MemoryDisk};
use detcd_io::limits::{COPIES_MAX, COPY_REQUESTS_MAX};
use detcd_io::member_state::MemberState;
use detcd_io::store::backend::{Backend as _, RawRow};
use detcd_io::store::buckets::Bucket;
use detcd_io::store::memory::MemoryBackend;
use detcd_io::store::online_copy::ChunkLimits;

async fn new_copier() -> (Copier<MemoryBackend, MemoryDisk>, CopierHandle) {
    let (disk, directory) = (MemoryDisk::new(), Path::new("/copies"));
    disk.create_dir_all(directory).await.expect("create directory");
    copier(MemoryBackend::default(), disk, directory, ChunkLimits::DEFAULT, Arc::<MemberState>::default())
}

/// Waits long enough for all runnable tasks to make progress.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(50)).await;
}

async fn fill_all_slots(handle: &CopierHandle) -> Vec<StoreCopy> {
    let mut held = Vec::new();
    for _ in 0..COPIES_MAX {
        held.push(handle.create().await.expect("a slot is free"));
    }
    held
}

#[tokio::test]
async fn copy_waits_until_a_slot_is_freed() {
    let (copier, handle) = new_copier().await;
    tokio::spawn(copier.run());
    let mut held = fill_all_slots(&handle).await;
    let next = tokio::spawn(async move { handle.create().await });
    settle().await;
    assert!(!next.is_finished(), "no slot is free yet");
    drop(held.pop());
    let copy = next.await.expect("no panic").expect("a slot was freed");
    assert_eq!(copy.read(1).await.expect("read copy").len(), 1);
}

#[tokio::test]
async fn cancelled_request_frees_its_slot() {
    let (copier, handle) = new_copier().await;
    tokio::spawn(copier.run());
    // Cancel a little later each time, to hit every stage of creating a copy.
    for yields in (0..8).cycle().take(16 * COPIES_MAX) {
        let task_handle = handle.clone();
        let task = tokio::spawn(async move { task_handle.create().await.map(drop) });
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
        task.abort();
    }
    drop(fill_all_slots(&handle).await);
}

#[tokio::test]
async fn unreceived_copy_frees_its_slot() {
    let (copier, handle) = new_copier().await;
    let mut requests = Vec::new();
    for _ in 0..COPIES_MAX {
        let mut request = Box::pin({
            let handle = handle.clone();
            async move { handle.create().await }
        });
        // Poll once, so that the request waits for its response. It is later dropped with the response unread.
        tokio::select! {
            biased;
            _ = &mut request => panic!("the copier is not running yet"),
            () = std::future::ready(()) => {}
        }
        requests.push(request);
    }
    tokio::spawn(copier.run());
    settle().await;
    drop(requests);
    drop(fill_all_slots(&handle).await);
}

#[tokio::test]
async fn cancelled_read_does_not_stop_the_copier() {
    let (copier, handle) = new_copier().await;
    tokio::spawn(copier.run());
    let copy = handle.create().await.expect("a slot is free");
    {
        let mut read = Box::pin(copy.read(1));
        tokio::select! {
            biased;
            _ = &mut read => panic!("the first poll must be pending"),
            () = std::future::ready(()) => {}
        }
    }
    drop(copy);
    handle.create().await.expect("the copier is still running");
}

#[tokio::test]
async fn full_queue_rejects_requests_until_waiters_cancel() {
    let (copier, handle) = new_copier().await;
    tokio::spawn(copier.run());
    let held = fill_all_slots(&handle).await;
    let request = || {
        let handle = handle.clone();
        tokio::spawn(async move { handle.create().await.map(drop) })
    };
    let waiting: Vec<_> = (0..COPY_REQUESTS_MAX).map(|_| request()).collect();
    settle().await;
    let result = request().await.expect("no panic");
    assert!(matches!(result, Err(CopyError::TooMany)), "{result:?}");
    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    settle().await;
    let last = request();
    settle().await;
    assert!(!last.is_finished(), "it is queued, because the others cancelled");
    drop(held);
    last.await.expect("no panic").expect("a slot is free");
}

/// Starts a copier for a store that spans many chunks. Also returns its disk.
async fn start_large_copier() -> (CopierHandle, MemoryDisk) {
    let (store, disk, directory) = (MemoryBackend::default(), MemoryDisk::new(), Path::new("/copies"));
    let row = |number: u8| RawRow {
        bucket: Bucket::Key,
        key: vec![number; 17].into(),
        value: Some(vec![number; 99 * usize::from(number)].into()),
    };
    store.load(&(1..200).map(row).collect::<Vec<_>>()).await.expect("load rows");
    disk.create_dir_all(directory).await.expect("create directory");
    let (copier, handle) =
        copier(store, disk.clone(), directory, ChunkLimits { rows: 3, ..ChunkLimits::DEFAULT }, Arc::default());
    tokio::spawn(copier.run());
    (handle, disk)
}

async fn read_to_end(copy: &StoreCopy) -> Result<Vec<u8>, CopyError> {
    let mut bytes = Vec::new();
    loop {
        match copy.read(5_000).await? {
            chunk if chunk.is_empty() => return Ok(bytes),
            chunk => bytes.extend(chunk),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn copy_for_a_client_or_a_peer_needs_no_sync() {
    let (handle, disk) = start_large_copier().await;
    let stream = handle.stream(Format::Bbolt).await.expect("a peer's copy");
    let streamed = read_to_end(&stream).await.expect("read it");
    assert!(streamed == read_to_end(&handle.create().await.expect("a client's copy")).await.expect("read it"));
    assert_eq!((streamed.len() as u64, disk.syncs()), (stream.size_bytes(), 0));
}

#[tokio::test(start_paused = true)]
async fn slow_stream_reader_continues_from_a_file() {
    let (handle, disk) = start_large_copier().await;
    for format in [Format::Bbolt, Format::Rows] {
        let expected = read_to_end(&handle.stream(format).await.expect("a stream")).await.expect("read stream");
        let (copy, syncs, mut bytes) = (handle.stream(format).await.expect("a stream"), disk.syncs(), Vec::new());
        while let chunk @ [_, ..] = &copy.read(5_000).await.expect("read slowly")[..] {
            bytes.extend_from_slice(chunk);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert!(bytes == expected, "{format:?}");
        assert!(syncs < disk.syncs(), "the stream was spilled");
    }
}
