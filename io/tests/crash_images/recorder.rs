//! Records the file system calls made below a directory, in order.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

/// Identifies a file independently of its path.
pub(crate) type FileId = usize;

/// The target of a directory entry.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Node {
    File(FileId),
    Directory,
}

/// A call that succeeded. Paths are relative to the root.
#[derive(Clone, Debug)]
pub(crate) enum Call {
    CreateFile {
        path: PathBuf,
        file: FileId,
    },
    CreateDirectory {
        path: PathBuf,
    },
    Write {
        file: FileId,
        offset: u64,
        bytes: Vec<u8>,
    },
    /// The completion of an `O_DSYNC` write, which syncs only the range that it wrote.
    SyncRange {
        file: FileId,
        offset: u64,
        length: u64,
    },
    Resize {
        file: FileId,
        size: u64,
    },
    /// Extends the file to at least `size` bytes.
    Allocate {
        file: FileId,
        size: u64,
    },
    Sync {
        file: FileId,
    },
    SyncDirectory {
        path: PathBuf,
    },
    /// `node` is the file or directory that moves.
    Rename {
        from: PathBuf,
        to: PathBuf,
        node: Node,
    },
    Remove {
        path: PathBuf,
    },
    /// The caller was told that the write with this number is durable.
    Acknowledged {
        number: usize,
    },
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write { file, offset, bytes } => {
                write!(f, "Write {{ file: {file}, at: {offset}, {} bytes }}", bytes.len())
            }
            other => write!(f, "{other:?}"),
        }
    }
}

#[derive(Default)]
struct Recording {
    root: PathBuf,
    /// The paths that currently exist.
    names: BTreeMap<PathBuf, Node>,
    files: usize,
    calls: Vec<Call>,
}

/// The active recordings. Tests run concurrently, each below its own root.
static RECORDINGS: Mutex<Vec<Recording>> = Mutex::new(Vec::new());

fn recordings() -> MutexGuard<'static, Vec<Recording>> {
    RECORDINGS.lock().unwrap()
}

/// A handle to an active recording.
pub(crate) struct Recorder {
    root: PathBuf,
}

impl Recorder {
    /// Starts recording below `root`, which must be empty.
    pub(crate) fn start(root: &Path) -> Self {
        let root = root.canonicalize().unwrap();
        recordings().push(Recording { root: root.clone(), ..Recording::default() });
        Self { root }
    }

    /// Starts recording below a non-empty `root`. The recording begins with calls that create and sync the existing
    /// content, and their number is returned.
    pub(crate) fn start_existing(root: &Path) -> (Self, usize) {
        let root = root.canonicalize().unwrap();
        let mut recording = Recording { root: root.clone(), ..Recording::default() };
        recording.record_existing(Path::new(""));
        let setup_calls = recording.calls.len();
        recordings().push(recording);
        (Self { root }, setup_calls)
    }

    pub(crate) fn acknowledge(&self, number: usize) {
        with_recording(&self.root, |recording, _| recording.calls.push(Call::Acknowledged { number }));
    }

    pub(crate) fn finish(self) -> Vec<Call> {
        let mut recordings = recordings();
        let index = recordings.iter().position(|recording| recording.root == self.root).unwrap();
        recordings.swap_remove(index).calls
    }
}

impl Recording {
    fn record_existing(&mut self, directory: &Path) {
        let names = fs::read_dir(self.root.join(directory)).unwrap().map(|entry| entry.unwrap().file_name());
        let mut paths: Vec<PathBuf> = names.map(|name| directory.join(name)).collect();
        paths.sort();
        for path in paths.iter().filter(|path| !is_lock_file(path)) {
            let absolute = self.root.join(path);
            if absolute.is_dir() {
                self.create_directories(path);
                self.record_existing(path);
            } else {
                let file = self.file(path);
                self.calls.push(Call::Write { file, offset: 0, bytes: fs::read(&absolute).unwrap() });
                self.calls.push(Call::Sync { file });
            }
        }
        self.calls.push(Call::SyncDirectory { path: directory.to_owned() });
    }

    fn create_directories(&mut self, path: &Path) {
        if path.as_os_str().is_empty() || self.names.contains_key(path) {
            return;
        }
        self.create_directories(path.parent().unwrap());
        self.names.insert(path.to_owned(), Node::Directory);
        self.calls.push(Call::CreateDirectory { path: path.to_owned() });
    }

    fn file(&mut self, path: &Path) -> FileId {
        if let Some(Node::File(file)) = self.names.get(path) {
            return *file;
        }
        self.create_directories(path.parent().unwrap());
        let file = self.files;
        self.files += 1;
        self.names.insert(path.to_owned(), Node::File(file));
        self.calls.push(Call::CreateFile { path: path.to_owned(), file });
        file
    }

    fn rename(&mut self, from: &Path, to: &Path) {
        let moved: Vec<PathBuf> = self.names.keys().filter(|path| path.starts_with(from)).cloned().collect();
        for path in moved {
            let node = self.names.remove(&path).unwrap();
            let rest = path.strip_prefix(from).unwrap();
            let target = if rest.as_os_str().is_empty() { to.to_owned() } else { to.join(rest) };
            self.names.insert(target, node);
        }
        let node = self.names[to];
        self.calls.push(Call::Rename { from: from.to_owned(), to: to.to_owned(), node });
    }
}

/// LMDB's reader table is useless to the next process, so it is not part of an image.
fn is_lock_file(path: &Path) -> bool {
    path.ends_with("lock.mdb")
}

fn with_recording(path: &Path, record: impl FnOnce(&mut Recording, &Path)) {
    if is_lock_file(path) {
        return;
    }
    let mut recordings = recordings();
    let Some(recording) = recordings.iter_mut().find(|recording| path.starts_with(&recording.root)) else { return };
    let relative = path.strip_prefix(&recording.root).unwrap().to_owned();
    record(recording, &relative);
}

/// The current path of an open file or directory, or `None` if it has been unlinked.
pub(crate) fn path_of(fd: i32) -> Option<PathBuf> {
    if recordings().is_empty() {
        return None;
    }
    let path = fs::read_link(format!("/proc/self/fd/{fd}")).ok()?;
    let has_name = !path.as_os_str().as_encoded_bytes().ends_with(b" (deleted)");
    has_name.then_some(path)
}

fn on_file(fd: i32, record: impl FnOnce(&mut Recording, FileId)) {
    let Some(path) = path_of(fd) else { return };
    with_recording(&path, |recording, path| {
        let file = recording.file(path);
        record(recording, file);
    });
}

pub(crate) fn on_write(fd: i32, offset: u64, bytes: &[u8], is_synchronous: bool) {
    on_file(fd, |recording, file| {
        recording.calls.push(Call::Write { file, offset, bytes: bytes.to_vec() });
        if is_synchronous {
            recording.calls.push(Call::SyncRange { file, offset, length: bytes.len() as u64 });
        }
    });
}

pub(crate) fn on_resize(fd: i32, size: u64) {
    on_file(fd, |recording, file| recording.calls.push(Call::Resize { file, size }));
}

pub(crate) fn on_allocate(fd: i32, size: u64) {
    on_file(fd, |recording, file| recording.calls.push(Call::Allocate { file, size }));
}

pub(crate) fn on_sync(fd: i32) {
    let Some(path) = path_of(fd) else { return };
    let is_directory = path.is_dir();
    with_recording(&path, |recording, path| {
        if is_directory {
            recording.create_directories(path);
            recording.calls.push(Call::SyncDirectory { path: path.to_owned() });
        } else {
            let file = recording.file(path);
            recording.calls.push(Call::Sync { file });
        }
    });
}

pub(crate) fn on_rename(from: &Path, to: &Path) {
    with_recording(from, |recording, from| {
        let to = to.strip_prefix(&recording.root).unwrap().to_owned();
        recording.rename(from, &to);
    });
}

pub(crate) fn on_remove(path: &Path) {
    with_recording(path, |recording, path| {
        if recording.names.remove(path).is_some() {
            recording.calls.push(Call::Remove { path: path.to_owned() });
        }
    });
}
