//! Tests the copier's slots: which copies hold one, for how long, and which requests are rejected.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use detcd_io::copier::{Copier, CopierHandle, CopyError, Format, StoreCopy, copier};
use detcd_io::disk::{Disk as _, MemoryDisk};
use detcd_io::gauges::Gauges;
use detcd_io::limits::{COPIES_MAX, COPY_ASKS_MAX};
use detcd_io::store::backend::{Backend as _, RawRow};
use detcd_io::store::buckets::Bucket;
use detcd_io::store::memory::MemoryBackend;
use detcd_io::store::online_copy::Chunk;

async fn new() -> (Copier<MemoryBackend, MemoryDisk>, CopierHandle) {
    let (disk, directory) = (MemoryDisk::new(), Path::new("/copies"));
    disk.create_dir_all(directory).await.expect("an empty disk");
    copier(MemoryBackend::default(), disk, directory, Chunk::USUAL, Arc::<Gauges>::default())
}

/// Waits long enough for all runnable tasks to make progress.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(50)).await;
}

async fn all_places(copies: &CopierHandle) -> Vec<StoreCopy> {
    let mut made = Vec::new();
    for _ in 0..COPIES_MAX {
        made.push(copies.make().await.expect("there is a place"));
    }
    made
}

#[tokio::test]
async fn a_copy_waits_for_a_place_and_gets_that_of_one_that_is_dropped() {
    let (copier, copies) = new().await;
    tokio::spawn(copier.run());
    let mut made = all_places(&copies).await;
    let next = tokio::spawn(async move { copies.make().await });
    settle().await;
    assert!(!next.is_finished(), "there is no place for it");
    drop(made.pop());
    let copied = next.await.expect("no panic").expect("now there is one");
    let size = usize::try_from(copied.size_bytes()).expect("a small file");
    assert_eq!(copied.read(0, size + 1).await.expect("it can be read").len(), size);
}

#[tokio::test]
async fn who_gives_up_keeps_no_place() {
    let (copier, copies) = new().await;
    tokio::spawn(copier.run());
    // Cancel a little later each time, to hit every stage of creating a copy.
    for patience in (0..8).cycle().take(16 * COPIES_MAX) {
        let asking = copies.clone();
        let asked = tokio::spawn(async move { asking.make().await.map(drop) });
        for _ in 0..patience {
            tokio::task::yield_now().await;
        }
        asked.abort();
    }
    drop(all_places(&copies).await);
}

#[tokio::test]
async fn a_copy_that_is_made_and_not_taken_keeps_no_place() {
    let (copier, copies) = new().await;
    let mut asked = Vec::new();
    for _ in 0..COPIES_MAX {
        let mut asking = Box::pin({
            let copies = copies.clone();
            async move { copies.make().await }
        });
        // Poll once, so that the request waits for its response. It is later dropped with the response unread.
        tokio::select! {
            biased;
            _ = &mut asking => panic!("nobody works yet"),
            () = std::future::ready(()) => {}
        }
        asked.push(asking);
    }
    tokio::spawn(copier.run());
    settle().await;
    drop(asked);
    drop(all_places(&copies).await);
}

#[tokio::test]
async fn a_reading_that_is_given_up_harms_nobody() {
    let (copier, copies) = new().await;
    tokio::spawn(copier.run());
    let copied = copies.make().await.expect("there is a place");
    {
        let mut reading = Box::pin(copied.read(0, 1));
        tokio::select! {
            biased;
            _ = &mut reading => panic!("it asks first"),
            () = std::future::ready(()) => {}
        }
    }
    drop(copied);
    copies.make().await.expect("it works on");
}

#[tokio::test]
async fn more_than_can_wait_are_refused_and_those_who_left_do_not_count() {
    let (copier, copies) = new().await;
    tokio::spawn(copier.run());
    let made = all_places(&copies).await;
    let ask = || {
        let copies = copies.clone();
        tokio::spawn(async move { copies.make().await.map(drop) })
    };
    let waiting: Vec<_> = (0..COPY_ASKS_MAX).map(|_| ask()).collect();
    settle().await;
    let refused = ask().await.expect("no panic");
    assert!(matches!(refused, Err(CopyError::TooMany)), "{refused:?}");
    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    settle().await;
    let last = ask();
    settle().await;
    assert!(!last.is_finished(), "it may wait, since the others are gone");
    drop(made);
    last.await.expect("no panic").expect("there is a place");
}

/// Starts a copier for a store that spans many chunks. Also returns its disk.
async fn of_many_rows() -> (CopierHandle, MemoryDisk) {
    let (store, disk, directory) = (MemoryBackend::default(), MemoryDisk::new(), Path::new("/copies"));
    let row = |at: u8| RawRow {
        bucket: Bucket::Key,
        key: vec![at; 17].into(),
        value: Some(vec![at; 99 * usize::from(at)].into()),
    };
    store.load(&(1..200).map(row).collect::<Vec<_>>()).await.expect("room");
    disk.create_dir_all(directory).await.expect("an empty disk");
    let (copier, copies) = copier(store, disk.clone(), directory, Chunk { rows: 3, ..Chunk::USUAL }, Arc::default());
    tokio::spawn(copier.run());
    (copies, disk)
}

async fn bytes_of(copy: &StoreCopy) -> Result<Vec<u8>, CopyError> {
    let mut bytes = Vec::new();
    loop {
        match copy.read(bytes.len() as u64, 5_000).await? {
            piece if piece.is_empty() => return Ok(bytes),
            piece => bytes.extend(piece),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_is_the_same_file_without_the_disk() {
    let (copies, disk) = of_many_rows().await;
    let stream = copies.stream(Format::Bbolt).await.expect("a stream");
    let streamed = bytes_of(&stream).await.expect("it can be read");
    assert_eq!((streamed.len() as u64, disk.syncs()), (stream.size_bytes(), 0));
    assert!(streamed == bytes_of(&copies.make().await.expect("a file")).await.expect("it can be read"));
}

#[tokio::test(start_paused = true)]
async fn who_is_too_slow_for_a_stream_gets_a_file_next() {
    let (copies, _disk) = of_many_rows().await;
    for format in [Format::Bbolt, Format::Rows] {
        for is_stream in [true, false] {
            let copy = copies.stream(format).await.expect("a copy");
            assert_eq!(copy.format(), if is_stream { format } else { Format::Bbolt });
            tokio::time::sleep(Duration::from_secs(60)).await;
            let read = bytes_of(&copy).await.map(drop);
            assert!(if is_stream { matches!(read, Err(CopyError::TooSlow)) } else { read.is_ok() }, "{read:?}");
        }
    }
}
