//! Atomic file creation: the file is renamed into place only when it is complete and durable. Only its owner can read
//! it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// A temporary file that is removed on drop unless it was committed.
pub(crate) struct NewFile {
    staged: NamedTempFile,
    path: PathBuf,
}

impl NewFile {
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        // Without this check, the rename could replace a special file such as /dev/null.
        if fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
            return Err(io::Error::other("not a regular file"));
        }
        let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
        let prefix = format!("{}.", path.file_name().unwrap_or_default().display());
        let staged = tempfile::Builder::new().prefix(&prefix).suffix(".part").tempfile_in(path.with_file_name(""))?;
        Ok(Self { staged, path })
    }

    pub(crate) fn file(&self) -> &File {
        self.staged.as_file()
    }

    /// The temporary name.
    pub(crate) fn path(&self) -> &Path {
        self.staged.path()
    }

    pub(crate) fn commit(self) -> io::Result<()> {
        self.file().sync_all()?;
        self.staged.persist(&self.path)?;
        File::open(self.path.with_file_name(""))?.sync_all()
    }
}
