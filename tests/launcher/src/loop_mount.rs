//! A file system on a loop device.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Dropping it unmounts the file system, which also detaches the loop device.
#[derive(Debug)]
pub struct LoopMount {
    pub path: PathBuf,
}

impl LoopMount {
    /// Creates a sparse image in `directory`, formats it with `mkfs`, and mounts it there. Returns `None` if formatting
    /// or mounting fails, as it does without root.
    pub fn new(directory: &Path, mebibytes: u64, mkfs: &mut Command) -> Option<Self> {
        let (image, path) = (directory.join("image"), directory.join("mount"));
        fs::create_dir_all(&path).expect("the directory is writable");
        File::create(&image).and_then(|file| file.set_len(mebibytes << 20)).expect("the directory is writable");
        let is_mounted = succeeds(mkfs.arg("-q").arg(&image))
            && succeeds(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&path));
        is_mounted.then(|| Self { path })
    }
}

impl Drop for LoopMount {
    fn drop(&mut self) {
        succeeds(Command::new("umount").arg("--lazy").arg(&self.path));
    }
}

fn succeeds(command: &mut Command) -> bool {
    command.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}
