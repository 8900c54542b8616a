//! Frees a large file's disk space by truncating it in steps.
//!
//! A file system frees a file of hundreds of megabytes in one operation, which stalls fsyncs of other files: 400 MB
//! delayed a WAL on the same disk by 90 ms.

use std::io;
use std::time::Duration;

use super::File;
use crate::clock::Instant;

/// Bytes freed per step, which takes the disk a few milliseconds.
const PIECE_BYTES: u64 = 4 << 20;
/// Bytes freed per step for a WAL segment, which is smaller and is purged while clients write.
const LOG_PIECE_BYTES: u64 = 1 << 20;
/// The minimum pause between two steps.
const REST_LEAST: Duration = Duration::from_millis(1);

/// A file that is being truncated to zero in steps.
#[derive(Debug)]
pub struct Shrinking<F> {
    file: F,
    size_bytes: u64,
    piece_bytes: u64,
}

impl<F: File> Shrinking<F> {
    /// Takes a file that is open for writing and no longer needed.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn begin(file: F) -> io::Result<Self> {
        let size_bytes = file.size().await?;
        Ok(Self { file, size_bytes, piece_bytes: PIECE_BYTES })
    }

    /// Takes a WAL segment that was unlinked. `None` if it still has a hard link, and so must not be truncated.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn begin_of_log(file: F) -> io::Result<Option<Self>> {
        if file.is_linked().await? {
            return Ok(None);
        }
        Ok(Some(Self { piece_bytes: LOG_PIECE_BYTES, ..Self::begin(file).await? }))
    }

    /// Truncates one step. Returns the pause before the next one, or `None` once the file is empty.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn advance(&mut self) -> io::Result<Option<Duration>> {
        let began = Instant::now();
        self.size_bytes = self.size_bytes.saturating_sub(self.piece_bytes);
        self.file.set_size(self.size_bytes).await?;
        Ok((0 < self.size_bytes).then(|| began.elapsed().max(REST_LEAST)))
    }
}

/// Truncates a file that is open for writing to zero, pausing between steps.
///
/// # Errors
/// The disk failed.
pub async fn shrink<F: File>(file: F) -> io::Result<()> {
    let mut shrinking = Shrinking::begin(file).await?;
    while let Some(rest) = shrinking.advance().await? {
        tokio::time::sleep(rest).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::{Access, Disk, MemoryDisk};

    #[tokio::test(start_paused = true)]
    async fn a_file_leaves_in_pieces_with_rests() {
        for (size, sizes) in
            [(2 * PIECE_BYTES + 1, vec![PIECE_BYTES + 1, 1, 0]), (2 * PIECE_BYTES, vec![PIECE_BYTES, 0]), (0, vec![0])]
        {
            let disk = MemoryDisk::new();
            let file = disk.open(Path::new("f"), Access::CreateNew).await.unwrap();
            file.set_size(size).await.unwrap();
            let mut shrinking = Shrinking::begin(file).await.unwrap();
            let mut seen = Vec::new();
            loop {
                let rest = shrinking.advance().await.unwrap();
                seen.push(disk.stat(Path::new("f")).await.unwrap().size_bytes);
                let Some(rest) = rest else { break };
                assert!(REST_LEAST <= rest);
            }
            assert_eq!(seen, sizes);
        }
    }
}
