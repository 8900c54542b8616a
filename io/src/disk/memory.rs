//! An in-memory disk for tests and fuzzing. Clones share it, and it can inject a full disk or fsync failures.
//!
//! Invariant: without crashes it behaves like the real disk, including locks between open files. Unlike the simulator's
//! disk, it never loses unsynced data.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use super::{Access, Disk, File, Kind, Lock, Stat};

/// An in-memory disk. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    tree: Arc<Mutex<Tree>>,
}

/// An open file of a [`MemoryDisk`].
#[derive(Debug)]
pub struct MemoryFile {
    tree: Arc<Mutex<Tree>>,
    content: Arc<Mutex<Content>>,
    access: Access,
    handle: u64,
}

#[derive(Debug, Default)]
struct Tree {
    nodes: BTreeMap<PathBuf, Node>,
    handles: u64,
    syncs: u64,
    allocation_max: Option<u64>,
    failing_syncs: u64,
}

#[derive(Clone, Debug)]
enum Node {
    Directory,
    File(Arc<Mutex<Content>>),
}

#[derive(Debug, Default)]
struct Content {
    bytes: Vec<u8>,
    lock_holder: Option<u64>,
}

impl MemoryDisk {
    /// An empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes `allocate` fail with a full disk beyond this length. `None` removes the limit.
    pub fn limit_allocation(&self, bytes_max: Option<u64>) {
        locked(&self.tree).allocation_max = bytes_max;
    }

    /// Makes the next `count` file syncs fail.
    pub fn fail_syncs(&self, count: u64) {
        locked(&self.tree).failing_syncs = count;
    }

    /// The number of file syncs so far, including failed ones.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        locked(&self.tree).syncs
    }

    /// The bytes of a file, or `None` if there is no such file.
    #[must_use]
    pub fn bytes(&self, path: &Path) -> Option<Vec<u8>> {
        match locked(&self.tree).nodes.get(path) {
            Some(Node::File(content)) => Some(locked(content).bytes.clone()),
            Some(Node::Directory) | None => None,
        }
    }

    /// Creates or replaces a file, and creates its parent directories.
    pub fn put(&self, path: &Path, bytes: Vec<u8>) {
        let mut tree = locked(&self.tree);
        if let Some(parent) = path.parent() {
            tree.make_directories(parent);
        }
        let content = Content { bytes, lock_holder: None };
        tree.nodes.insert(path.to_owned(), Node::File(Arc::new(Mutex::new(content))));
    }
}

impl Tree {
    fn make_directories(&mut self, path: &Path) {
        for directory in path.ancestors().filter(|directory| !directory.as_os_str().is_empty()) {
            self.nodes.entry(directory.to_owned()).or_insert(Node::Directory);
        }
    }

    fn node(&self, path: &Path) -> io::Result<&Node> {
        self.nodes.get(path).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn subtree(&self, path: &Path) -> Vec<PathBuf> {
        self.nodes.keys().filter(|name| name.starts_with(path)).cloned().collect()
    }
}

impl Disk for MemoryDisk {
    type File = MemoryFile;

    async fn open(&self, path: &Path, access: Access) -> io::Result<MemoryFile> {
        let mut tree = locked(&self.tree);
        let existing = match tree.nodes.get(path) {
            Some(Node::Directory) => return Err(io::ErrorKind::IsADirectory.into()),
            Some(Node::File(content)) => Some(Arc::clone(content)),
            None => None,
        };
        let content = match (existing, access) {
            (Some(_), Access::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(content), _) => content,
            (None, Access::Read | Access::Write) => return Err(io::ErrorKind::NotFound.into()),
            (None, Access::WriteOrCreate | Access::CreateNew) => {
                let content = Arc::new(Mutex::new(Content::default()));
                if let Some(parent) = path.parent()
                    && !parent.as_os_str().is_empty()
                {
                    tree.node(parent)?;
                }
                tree.nodes.insert(path.to_owned(), Node::File(Arc::clone(&content)));
                content
            }
        };
        tree.handles += 1;
        Ok(MemoryFile { tree: Arc::clone(&self.tree), content, access, handle: tree.handles })
    }

    async fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut tree = locked(&self.tree);
        if let Some(Node::File(_)) = tree.nodes.get(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        tree.make_directories(path);
        Ok(())
    }

    async fn list(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let tree = locked(&self.tree);
        if let Node::File(_) = tree.node(path)? {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let children = tree.nodes.keys().filter(|name| name.parent() == Some(path));
        Ok(children.filter_map(|name| name.file_name()).map(OsString::from).collect())
    }

    async fn rename(&self, source: &Path, target: &Path) -> io::Result<()> {
        let mut tree = locked(&self.tree);
        if let Node::Directory = tree.node(source)?
            && tree.subtree(target).len() > 1
        {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        for name in tree.subtree(source) {
            let rest = name.strip_prefix(source).map_err(io::Error::other)?.to_owned();
            let moved = if rest.as_os_str().is_empty() { target.to_owned() } else { target.join(rest) };
            if let Some(node) = tree.nodes.remove(&name) {
                tree.nodes.insert(moved, node);
            }
        }
        Ok(())
    }

    async fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut tree = locked(&self.tree);
        match tree.node(path)? {
            Node::Directory => Err(io::ErrorKind::IsADirectory.into()),
            Node::File(_) => {
                tree.nodes.remove(path);
                Ok(())
            }
        }
    }

    async fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut tree = locked(&self.tree);
        tree.node(path)?;
        for name in tree.subtree(path) {
            tree.nodes.remove(&name);
        }
        Ok(())
    }

    async fn stat(&self, path: &Path) -> io::Result<Stat> {
        Ok(match locked(&self.tree).node(path)? {
            Node::Directory => Stat { kind: Kind::Directory, size_bytes: 0, mode: 0o700, identity: 0 },
            Node::File(content) => {
                Stat { kind: Kind::File, size_bytes: locked(content).bytes.len() as u64, mode: 0o600, identity: 0 }
            }
        })
    }

    async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        // The working directory always exists.
        if path == Path::new(".") {
            return Ok(());
        }
        locked(&self.tree).node(path).map(drop)
    }
}

impl MemoryFile {
    fn check_writable(&self) -> io::Result<()> {
        if self.access == Access::Read { Err(io::ErrorKind::PermissionDenied.into()) } else { Ok(()) }
    }
}

impl File for MemoryFile {
    async fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let content = locked(&self.content);
        let start = content.bytes.len().min(to_usize(offset)?);
        let count = buffer.len().min(content.bytes.len() - start);
        buffer[..count].copy_from_slice(&content.bytes[start..start + count]);
        Ok(count)
    }

    async fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.check_writable()?;
        let mut content = locked(&self.content);
        let start = to_usize(offset)?;
        let end = start + bytes.len();
        if content.bytes.len() < end {
            content.bytes.resize(end, 0);
        }
        content.bytes[start..end].copy_from_slice(bytes);
        Ok(())
    }

    async fn sync_data(&self) -> io::Result<()> {
        let mut tree = locked(&self.tree);
        tree.syncs += 1;
        if tree.failing_syncs > 0 {
            tree.failing_syncs -= 1;
            return Err(io::Error::other("the disk failed"));
        }
        Ok(())
    }

    async fn sync_all(&self) -> io::Result<()> {
        self.sync_data().await
    }

    async fn size(&self) -> io::Result<u64> {
        Ok(locked(&self.content).bytes.len() as u64)
    }

    async fn set_size(&self, size_bytes: u64) -> io::Result<()> {
        self.check_writable()?;
        locked(&self.content).bytes.resize(to_usize(size_bytes)?, 0);
        Ok(())
    }

    async fn allocate(&self, size_bytes: u64) -> io::Result<()> {
        self.check_writable()?;
        let grows = (locked(&self.content).bytes.len() as u64) < size_bytes;
        if grows && locked(&self.tree).allocation_max.is_some_and(|bytes_max| size_bytes > bytes_max) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut content = locked(&self.content);
        let size = content.bytes.len().max(to_usize(size_bytes)?);
        content.bytes.resize(size, 0);
        Ok(())
    }

    async fn lock(&self) -> io::Result<Lock> {
        self.check_writable()?;
        let mut content = locked(&self.content);
        if content.lock_holder.is_some_and(|holder| holder != self.handle) {
            return Ok(Lock::Contended);
        }
        content.lock_holder = Some(self.handle);
        Ok(Lock::Acquired)
    }
}

impl Drop for MemoryFile {
    fn drop(&mut self) {
        let mut content = locked(&self.content);
        if content.lock_holder == Some(self.handle) {
            content.lock_holder = None;
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the mutex is not poisoned")
}

fn to_usize(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(|_| io::ErrorKind::FileTooLarge.into())
}
