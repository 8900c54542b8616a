//! Incrementally frees store files that were replaced by a copy.
//!
//! Deleting a large file at once stalls the file system journal, and with it every WAL fsync, for tens of milliseconds.
//! The file is therefore truncated in steps once its last reader is gone.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use super::super::backend::Release;
use super::generation::Generation;

/// Bytes freed per step.
const STEP_BYTES: u64 = 8 << 20;

/// A store file waiting to be freed.
pub(super) enum ReplacedFile {
    /// The environment is open and may still have readers.
    Open(Arc<Generation>),
    /// The environment is closed, and the file is being truncated.
    Closed(fs::File),
}

impl ReplacedFile {
    /// Performs the next step. Returns the progress and the new state, or `None` when finished.
    pub(super) fn release(self) -> std::io::Result<(Release, Option<Self>)> {
        match self {
            Self::Open(generation) => Ok(match Arc::try_unwrap(generation) {
                Ok(generation) => (Release::More, Some(Self::Closed(generation.into_file()))),
                Err(shared) => (Release::InUse, Some(Self::Open(shared))),
            }),
            Self::Closed(file) => {
                let metadata = file.metadata()?;
                // The file has another hard link, so it must stay intact.
                if 0 < metadata.nlink() {
                    return Ok((Release::Done, None));
                }
                let new_length = metadata.len().saturating_sub(STEP_BYTES);
                file.set_len(new_length)?;
                Ok(if new_length == 0 { (Release::Done, None) } else { (Release::More, Some(Self::Closed(file))) })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hard_linked_file_is_not_truncated() {
        let (linked, unlinked) = (tempfile::NamedTempFile::new().unwrap(), tempfile::tempfile().unwrap());
        for (file, expected_length) in [(linked.as_file(), 9), (&unlinked, 0)] {
            file.set_len(9).unwrap();
            ReplacedFile::Closed(file.try_clone().unwrap()).release().unwrap();
            assert_eq!(file.metadata().unwrap().len(), expected_length);
        }
    }
}
