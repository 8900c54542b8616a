//! Frees a large file's disk space by truncating it in steps.
//!
//! A file system frees a file of hundreds of megabytes in one operation, which stalls fsyncs of other files: 400 MB
//! delayed a WAL on the same disk by 90 ms.

use std::io;
use std::time::Duration;

use super::File;
use crate::clock::Instant;

/// Bytes freed per step, which takes the disk a few milliseconds.
const STEP_BYTES: u64 = 4 << 20;
/// Bytes freed per step for a WAL segment, which is smaller and is purged while clients write.
const WAL_STEP_BYTES: u64 = 1 << 20;
/// The minimum pause between two steps.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// A file that is being truncated to zero in steps.
#[derive(Debug)]
pub struct ShrinkingFile<F> {
    file: F,
    size_bytes: u64,
    step_bytes: u64,
}

impl<F: File> ShrinkingFile<F> {
    /// Takes a file that is open for writing and no longer needed.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn begin(file: F) -> io::Result<Self> {
        let size_bytes = file.size().await?;
        Ok(Self { file, size_bytes, step_bytes: STEP_BYTES })
    }

    /// Takes a WAL segment that was unlinked. `None` if it still has a hard link, and so must not be truncated.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn begin_wal_segment(file: F) -> io::Result<Option<Self>> {
        if file.is_linked().await? {
            return Ok(None);
        }
        Ok(Some(Self { step_bytes: WAL_STEP_BYTES, ..Self::begin(file).await? }))
    }

    /// Truncates one step. Returns the pause before the next one, or `None` once the file is empty.
    ///
    /// # Errors
    /// The disk failed.
    pub async fn advance(&mut self) -> io::Result<Option<Duration>> {
        let started = Instant::now();
        self.size_bytes = self.size_bytes.saturating_sub(self.step_bytes);
        self.file.set_size(self.size_bytes).await?;
        Ok((0 < self.size_bytes).then(|| started.elapsed().max(PAUSE_MIN)))
    }
}

/// Truncates a file that is open for writing to zero, pausing between steps.
///
/// # Errors
/// The disk failed.
pub async fn shrink<F: File>(file: F) -> io::Result<()> {
    let mut shrinking = ShrinkingFile::begin(file).await?;
    while let Some(pause) = shrinking.advance().await? {
        tokio::time::sleep(pause).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::{Access, Disk, MemoryDisk};

    #[tokio::test(start_paused = true)]
    async fn file_is_truncated_in_steps_with_pauses() {
        for (size, sizes) in
            [(2 * STEP_BYTES + 1, vec![STEP_BYTES + 1, 1, 0]), (2 * STEP_BYTES, vec![STEP_BYTES, 0]), (0, vec![0])]
        {
            let disk = MemoryDisk::new();
            let file = disk.open(Path::new("f"), Access::CreateNew).await.unwrap();
            file.set_size(size).await.unwrap();
            let mut shrinking = ShrinkingFile::begin(file).await.unwrap();
            let mut observed = Vec::new();
            loop {
                let pause = shrinking.advance().await.unwrap();
                observed.push(disk.stat(Path::new("f")).await.unwrap().size_bytes);
                let Some(pause) = pause else { break };
                assert!(PAUSE_MIN <= pause);
            }
            assert_eq!(observed, sizes);
        }
    }
}
