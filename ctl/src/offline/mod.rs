//! The commands of `detcdutl`: what is done to a member's files while it does not run.
//!
//! Only `defrag` and `migrate` change a store; no log or backup is ever changed. LMDB's own lock file is written, so a detcd's directory must be writable.
//!
//! Reading order: [`cli`], `source` (the rows of any store), then a file for each command. `bbolt_copy`, `lmdb_copy` and [`database`] write stores.

mod bbolt_copy;
mod checksum;
pub mod cli;
mod defrag;
mod direct_writer;
pub mod export;
mod hashkv;
mod history;
mod lmdb_copy;
mod migrate;
mod restore;
mod source;
mod status;
mod times;
mod top;

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use detcd_io::boot::refusal::StartRefusal;
use detcd_io::disk::{Disk as _, RealDisk};
use detcd_io::fault::Fault;
use detcd_io::store::Store;
use detcd_io::store::leases::LeaseSettings;
use detcd_io::store::lmdb::Lmdb;
use detcd_io::wal::WalError;

pub use detcd_io::store::database;

use crate::failure::{Exit, Failure};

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
    /// A backup does not match its checksum. Scripts match on the start of the text, which is etcdutl's.
    #[error("expected sha256 {expected}, got {found}: {} is corrupt, use another backup", .path.display())]
    Checksum {
        /// The backup.
        path: PathBuf,
        /// The checksum at the end of the file, in hexadecimal.
        expected: String,
        /// The checksum of the contents.
        found: String,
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

impl From<ToolError> for Failure {
    fn from(error: ToolError) -> Self {
        let failure = Exit::ERROR.because(&error);
        match error {
            ToolError::Fault(Fault::Locked { .. }) => {
                failure.hint("stop the member first, or work on a backup: detcdctl snapshot save")
            }
            _ => failure,
        }
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        ToolError::from(fault).into()
    }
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
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
            done => done.map_err(Fault::disk("sync", directory))?,
        }
    }
    Ok(())
}

fn refused(path: &Path, cause: String) -> ToolError {
    ToolError::Refused { path: path.to_owned(), cause }
}

fn remove(directory: &Path) -> Result<(), Fault> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(Fault::disk("remove", directory)),
    }
}

/// Tools are often run by root, and the member must still be able to open its store.
fn inherit_owner(new: &File, old: &Metadata) -> io::Result<()> {
    fchown(new, Some(old.uid()), Some(old.gid()))?;
    new.set_permissions(old.permissions())?;
    new.sync_all()
}

/// A store as a member with the default timeouts has it.
fn load(backend: Lmdb) -> Result<Store<Lmdb>, Fault> {
    now(Store::load(backend, LeaseSettings::new(Duration::from_millis(100), 10)))
}
