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
pub(super) enum Replaced {
    /// The environment is open and may still have readers.
    Read(Arc<Generation>),
    /// The environment is closed, and the file is being truncated.
    Left(fs::File),
}

impl Replaced {
    /// Performs the next step. Returns the progress and the new state, or `None` when finished.
    pub(super) fn release(self) -> std::io::Result<(Release, Option<Self>)> {
        match self {
            Self::Read(generation) => Ok(match Arc::try_unwrap(generation) {
                Ok(generation) => (Release::More, Some(Self::Left(generation.into_file()))),
                Err(read) => (Release::Read, Some(Self::Read(read))),
            }),
            Self::Left(file) => {
                let found = file.metadata()?;
                // The file has another hard link, so it must stay intact.
                if 0 < found.nlink() {
                    return Ok((Release::Done, None));
                }
                let upto = found.len().saturating_sub(STEP_BYTES);
                file.set_len(upto)?;
                Ok(if upto == 0 { (Release::Done, None) } else { (Release::More, Some(Self::Left(file))) })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_has_another_name_stays_whole() {
        let (named, nameless) = (tempfile::NamedTempFile::new().unwrap(), tempfile::tempfile().unwrap());
        for (file, left) in [(named.as_file(), 9), (&nameless, 0)] {
            file.set_len(9).unwrap();
            Replaced::Left(file.try_clone().unwrap()).release().unwrap();
            assert_eq!(file.metadata().unwrap().len(), left);
        }
    }
}
