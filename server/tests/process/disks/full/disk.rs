//! A small loop-mounted file system that a test can fill.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use detcd_launcher::LoopMount;
use nix::fcntl::{FallocateFlags, fallocate};

const BLOCK_BYTES: u64 = 4096;

/// Unmounted when dropped.
pub(crate) struct LoopDisk {
    pub(crate) path: PathBuf,
    _mount: LoopMount,
}

impl LoopDisk {
    /// Mounts ext4, or the file system that `FILE_SYSTEM` names, below `directory`. `None` if that is not possible.
    pub(crate) fn mount(directory: &Path, mebibytes: u64) -> Option<Self> {
        let kind = std::env::var("FILE_SYSTEM").unwrap_or_else(|_| "ext4".to_owned());
        let mut format = Command::new(format!("mkfs.{kind}"));
        if kind == "ext4" {
            format.args(["-b", "4096", "-m", "0"]);
        }
        let mount = LoopMount::new(directory, mebibytes, &mut format)?;
        Some(Self { path: mount.path.clone(), _mount: mount })
    }

    /// Allocates every free block, as another program might.
    pub(super) fn fill(&self) {
        let file = File::options().create(true).append(true).open(self.path.join("filler"));
        // XFS cannot create a file when it is full.
        let Ok(file) = file else { return };
        let mut step = 64 << 20;
        while BLOCK_BYTES <= step {
            let length = file.metadata().unwrap().len().cast_signed();
            if fallocate(&file, FallocateFlags::empty(), length, step.cast_signed()).is_err() {
                step /= 2;
            }
        }
    }

    /// Frees `bytes` of the space that [`Self::fill`] allocated.
    pub(super) fn free(&self, bytes: u64) {
        if let Ok(file) = File::options().write(true).open(self.path.join("filler")) {
            file.set_len(file.metadata().unwrap().len().saturating_sub(bytes)).unwrap();
        }
    }
}
