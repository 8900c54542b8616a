//! Offline tools: what is done to a member's files while it does not run.
//!
//! Reading order: [`export`] (a member's directory as etcd's), [`database`] (its store as a bbolt file), [`status`] (what such a file holds), [`restore`] (a new member from one). Nothing here changes a
//! database, log or snapshot that it reads; LMDB's own lock file is written, so a member's directory must be writable.

pub mod database;
pub mod export;
pub mod restore;
pub mod status;

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use detcd_io::boot::refusal::StartRefusal;
use detcd_io::disk::{Disk as _, RealDisk};
use detcd_io::fault::Fault;
use detcd_io::wal::WalError;

/// Why a tool did not do what it was asked to.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// It must not be done, or makes no sense. Nothing was written.
    #[error("{}: {cause}", .path.display())]
    Refused {
        /// The file or directory.
        path: PathBuf,
        /// Why.
        cause: String,
    },
    /// The cluster that is asked for cannot be.
    #[error(transparent)]
    Cluster(#[from] StartRefusal),
    /// The machine failed, or a file is damaged.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// The log cannot be read.
    #[error(transparent)]
    Wal(#[from] WalError),
}

/// Carries out what only asks the real disk: that one blocks in place and never waits.
///
/// # Panics
/// If it waits all the same: a bug.
pub fn now<F: Future>(work: F) -> F::Output {
    match pin!(work).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("the real disk blocks in place"),
    }
}

/// Gives a finished directory its name, and makes that durable with everything above it.
async fn appear(disk: &RealDisk, staged: &Path, target: &Path) -> Result<(), Fault> {
    disk.rename(staged, target).await.map_err(Fault::disk("rename", staged))?;
    let absolute = std::path::absolute(target).map_err(Fault::disk("look for", target))?;
    for directory in absolute.ancestors().skip(1) {
        match disk.sync_dir(directory).await {
            // What we may not open, we have not made.
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {}
            done => done.map_err(Fault::disk("sync", directory))?,
        }
    }
    Ok(())
}

fn refused(path: &Path, cause: String) -> ToolError {
    ToolError::Refused { path: path.to_owned(), cause }
}
