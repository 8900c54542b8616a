//! The directories of a local archive. The library would create missing mount paths, and fail on foreign entries.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, lchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::UNIX_EPOCH;

use detcd_core::backup::record;
use detcd_core::backup::segment::SegmentKind;
use detcd_io::Fault;

use crate::archive::Listed;
use crate::error::BackupError;

const SUBDIRECTORIES: [&str; 3] =
    [SegmentKind::Snapshot.directory(), SegmentKind::Changes.directory(), record::DIRECTORY];

pub(super) struct Directory {
    root: PathBuf,
    /// The data directory of the member that uploads.
    data_dir: Option<PathBuf>,
    shares_file_system: AtomicBool,
    /// Where the archive's file system was last seen mounted.
    mount_point: Mutex<Option<PathBuf>>,
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Creates one directory durably. Returns whether it is new.
fn create(path: &Path, mode: u32) -> io::Result<bool> {
    match DirBuilder::new().mode(mode).create(path) {
        Err(_) if path.is_dir() => return Ok(false),
        result => result?,
    }
    // Not every network file system supports this.
    let _ = File::open(path.join("..")).and_then(|parent| parent.sync_all());
    Ok(true)
}

/// The names in a directory. Those that are not UTF-8 are foreign.
fn names(path: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(path)?
        .filter_map(|entry| entry.map(|entry| entry.file_name().into_string().ok()).transpose())
        .collect()
}

fn device(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|metadata| metadata.dev())
}

/// The mount point of a path that need not exist. Unlike the device number, it stays the same after a remount.
fn mount_point(path: &Path) -> Option<PathBuf> {
    let existing = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok())?;
    let own = device(&existing)?;
    existing.ancestors().take_while(|ancestor| device(ancestor) == Some(own)).last().map(Path::to_owned)
}

impl Directory {
    pub(super) const fn new(root: PathBuf, data_dir: Option<PathBuf>) -> Self {
        Self { root, data_dir, shares_file_system: AtomicBool::new(false), mount_point: Mutex::new(None) }
    }

    /// An unmounted archive would look empty, which means lost objects, and uploads would fill the disk below it.
    pub(super) fn check_mounted(&self) -> Result<(), BackupError> {
        let Some(current) = mount_point(&self.root) else { return Ok(()) };
        let mut known = self.mount_point.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = known.as_ref().filter(|known| **known != current && known.starts_with(&current)) {
            return Err(BackupError::Unavailable(format!("{} is no longer mounted", known.display())));
        }
        *known = Some(current);
        Ok(())
    }

    /// Creates the directories of an object. Of the archive's own path, that is only the last one.
    pub(super) fn prepare(&self, name: &str) -> Result<(), BackupError> {
        self.check_mounted()?;
        let mut path = self.root.clone();
        create(&path, 0o700).map_err(|error| self.failure("create", &path, error))?;
        self.check_file_system();
        // The timeline's directory protects everything in it.
        for (directory, mode) in Path::new(name).parent().into_iter().flatten().zip([0o700, 0o777]) {
            path.push(directory);
            if create(&path, mode).map_err(|error| self.failure("create", &path, error))? {
                self.give_to_member(&path);
            }
        }
        Ok(())
    }

    /// A tool that runs as root must leave nothing that the member cannot use. `path` may be relative to the archive.
    pub(super) fn give_to_member(&self, path: &Path) {
        let path = self.root.join(path);
        if self.data_dir.is_none()
            && let Some(Ok(parent)) = path.parent().map(fs::metadata)
        {
            // Only root may do this.
            let _ = lchown(&path, Some(parent.uid()), Some(parent.gid()));
        }
    }

    fn check_file_system(&self) {
        let is_shared = self.data_dir.as_deref().and_then(device).is_some_and(|data| device(&self.root) == Some(data));
        if !self.shares_file_system.swap(is_shared, Ordering::Relaxed) && is_shared {
            let hint = "it can fill the data disk, and is lost with it; mount another volume there";
            tracing::warn!(path = %self.root.display(), hint, "the backup is on the file system of the data directory");
        }
    }

    fn failure(&self, operation: &'static str, path: &Path, error: io::Error) -> BackupError {
        if is_absent(&error) {
            BackupError::NoBucket(self.root.display().to_string())
        } else {
            Fault::disk(operation, path)(error).into()
        }
    }

    /// Lists one directory of a timeline, or all of all timelines.
    pub(super) fn list(&self, directory: &str, after: &str) -> Result<Vec<Listed>, BackupError> {
        if !directory.is_empty() {
            let path = self.root.join(directory);
            let files = list_files(&path, directory, after);
            self.check_mounted()?;
            return match files {
                // A member creates it.
                Err(error) if is_absent(&error) => Ok(Vec::new()),
                result => result.map_err(|error| self.failure("list", &path, error)),
            };
        }
        let mut objects = Vec::new();
        for name in names(&self.root).map_err(|error| self.failure("list", &self.root, error))? {
            if name.len() == 16 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                for directory in SUBDIRECTORIES {
                    objects.extend(self.list(&format!("{name}/{directory}"), after)?);
                }
            }
        }
        Ok(objects)
    }

    /// Removes the directories of a timeline that a tool has emptied.
    pub(super) fn remove_if_empty(&self, timeline: &str) {
        for directory in SUBDIRECTORIES.into_iter().chain([""]).filter(|_| self.data_dir.is_none()) {
            let _ = fs::remove_dir(self.root.join(timeline).join(directory));
        }
    }
}

fn list_files(path: &Path, directory: &str, after: &str) -> io::Result<Vec<Listed>> {
    let mut objects = Vec::new();
    for file in names(path)? {
        let name = format!("{directory}/{file}");
        if *name <= *after {
            continue;
        }
        let file = path.join(file);
        let metadata = match fs::metadata(&file) {
            Err(error) if is_absent(&error) || file.is_symlink() => continue,
            result => result?,
        };
        let stored_millis = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        objects.extend(metadata.is_file().then_some(Listed { name, bytes: metadata.len(), stored_millis }));
    }
    Ok(objects)
}
