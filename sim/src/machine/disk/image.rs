//! The simulated file system: files and directory entries, both as the running system sees them and as a power cut
//! would leave them.
//!
//! Invariant: the current state is the durable state plus the pending changes, in order. A sync makes the changes that
//! it covers durable. A power cut randomly picks which of the others survive and discards the rest. Data survives in
//! whole sectors, in any order. Length changes and directory entries each survive in an order that a file system
//! permits.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};

use detcd_io::entropy::Entropy;

use super::content::Content;
use crate::machine::corruption::Corruption;

/// Identifies a file or directory independently of its path.
pub type Inode = u64;

const ROOT: Inode = 0;

/// Which pending directory changes survive a power cut.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum EntryLoss {
    /// With a journal: a prefix of the changes survives.
    Prefix,
    /// Without a journal: each change survives independently.
    Any,
}

/// Which pending writes a power cut loses.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ByteLoss {
    /// All are lost.
    All,
    /// None is lost.
    None,
    /// Each sector survives independently, which tears writes.
    Sectors,
}

/// A file system.
#[derive(Debug)]
pub struct Image {
    files: BTreeMap<Inode, Content>,
    current: BTreeMap<Inode, Entries>,
    durable: BTreeMap<Inode, Entries>,
    pending: Vec<Change>,
    last_inode: Inode,
    /// The last contents of removed files, so that the oracles can read purged WAL segments.
    removed_files: BTreeMap<PathBuf, Vec<u8>>,
    /// The WAL corruption currently injected, if any.
    pub corruption: Option<Corruption>,
}

type Entries = BTreeMap<OsString, Inode>;

/// A change to directory entries.
#[derive(Clone, Debug)]
enum Change {
    Link { dir: Inode, name: OsString, inode: Inode },
    Unlink { dir: Inode, name: OsString },
    Move { from: (Inode, OsString), to: (Inode, OsString), inode: Inode },
}

/// What a path resolves to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Node {
    File(Inode),
    Directory(Inode),
}

impl Default for Image {
    fn default() -> Self {
        let root = BTreeMap::from([(ROOT, Entries::new())]);
        Self {
            files: BTreeMap::new(),
            current: root.clone(),
            durable: root,
            pending: Vec::new(),
            last_inode: ROOT,
            removed_files: BTreeMap::new(),
            corruption: None,
        }
    }
}

impl Image {
    /// Resolves `path`.
    pub fn node(&self, path: &Path) -> io::Result<Node> {
        let mut inode = ROOT;
        for name in components(path) {
            let entries = self.current.get(&inode).ok_or(io::ErrorKind::NotADirectory)?;
            inode = *entries.get(name).ok_or(io::ErrorKind::NotFound)?;
        }
        Ok(if self.current.contains_key(&inode) { Node::Directory(inode) } else { Node::File(inode) })
    }

    fn directory(&self, path: &Path) -> io::Result<Inode> {
        match self.node(path)? {
            Node::Directory(inode) => Ok(inode),
            Node::File(_) => Err(io::ErrorKind::NotADirectory.into()),
        }
    }

    /// The parent directory and the entry name of `path`.
    fn parent_and_name(&self, path: &Path) -> io::Result<(Inode, OsString)> {
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
        Ok((self.directory(path.parent().unwrap_or_else(|| Path::new("/")))?, name))
    }

    /// The contents of a file, which must exist.
    pub fn content(&mut self, inode: Inode) -> &mut Content {
        self.files.get_mut(&inode).expect("the inode refers to an existing file")
    }

    /// The contents of a file, if it exists.
    pub fn try_content(&mut self, inode: Inode) -> Option<&mut Content> {
        self.files.get_mut(&inode)
    }

    /// Durably creates a file and its parent directories. Used to populate the disk before the first start.
    ///
    /// # Panics
    /// If a parent in the path is not a directory.
    pub fn preload_file(&mut self, path: &Path, bytes: &[u8]) {
        self.create_dir_all(path.parent().unwrap_or_else(|| Path::new("/"))).expect("every parent is a directory");
        let inode = self.create(path).expect("the parent directory exists");
        let content = self.content(inode);
        content.write(0, bytes);
        let sync_point = content.sync_point();
        content.sync(sync_point);
        for change in std::mem::take(&mut self.pending) {
            change.apply(&mut self.durable);
        }
    }

    /// Creates an empty file.
    pub fn create(&mut self, path: &Path) -> io::Result<Inode> {
        let (dir, name) = self.parent_and_name(path)?;
        self.last_inode += 1;
        let inode = self.last_inode;
        self.files.insert(inode, Content::default());
        self.record_change(Change::Link { dir, name, inode });
        Ok(inode)
    }

    /// Creates a directory and any missing parents.
    pub fn create_dir_all(&mut self, path: &Path) -> io::Result<()> {
        let mut dir = ROOT;
        for name in components(path) {
            let entries = self.current.get(&dir).ok_or(io::ErrorKind::AlreadyExists)?;
            if let Some(inode) = entries.get(name) {
                dir = *inode;
                continue;
            }
            self.last_inode += 1;
            let inode = self.last_inode;
            self.current.insert(inode, Entries::new());
            self.durable.insert(inode, Entries::new());
            self.record_change(Change::Link { dir, name: name.to_owned(), inode });
            dir = inode;
        }
        if self.current.contains_key(&dir) { Ok(()) } else { Err(io::ErrorKind::AlreadyExists.into()) }
    }

    /// The names in a directory, sorted.
    pub fn list(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let dir = self.directory(path)?;
        Ok(self.current[&dir].keys().cloned().collect())
    }

    /// Renames an entry, replacing a file or an empty directory at `target`.
    pub fn rename(&mut self, source: &Path, target: &Path) -> io::Result<()> {
        let inode = match self.node(source)? {
            Node::File(inode) | Node::Directory(inode) => inode,
        };
        if let Ok(Node::Directory(existing)) = self.node(target)
            && !self.current[&existing].is_empty()
        {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        let change = Change::Move { from: self.parent_and_name(source)?, to: self.parent_and_name(target)?, inode };
        self.record_change(change);
        Ok(())
    }

    /// Removes a file.
    pub fn remove_file(&mut self, path: &Path) -> io::Result<()> {
        let Node::File(inode) = self.node(path)? else { return Err(io::ErrorKind::IsADirectory.into()) };
        let (dir, name) = self.parent_and_name(path)?;
        let bytes = self.content(inode).bytes().to_vec();
        self.removed_files.insert(path.to_owned(), bytes);
        self.record_change(Change::Unlink { dir, name });
        Ok(())
    }

    /// Removes a directory and everything in it.
    pub fn remove_dir_all(&mut self, path: &Path) -> io::Result<()> {
        self.directory(path)?;
        for name in self.list(path)? {
            let child = path.join(name);
            match self.node(&child)? {
                Node::Directory(_) => self.remove_dir_all(&child)?,
                Node::File(_) => self.remove_file(&child)?,
            }
        }
        let (dir, name) = self.parent_and_name(path)?;
        self.record_change(Change::Unlink { dir, name });
        Ok(())
    }

    /// Makes a directory's entries durable. A rename between two directories becomes durable in both.
    pub fn sync_dir(&mut self, path: &Path) -> io::Result<()> {
        let dir = self.directory(path)?;
        for change in std::mem::take(&mut self.pending) {
            if change.touches(dir) {
                change.apply(&mut self.durable);
            } else {
                self.pending.push(change);
            }
        }
        Ok(())
    }

    /// Total size of all files, for simulating a full disk.
    pub fn used_bytes(&self) -> u64 {
        let files = self.current.values().flat_map(BTreeMap::values).filter_map(|inode| self.files.get(inode));
        files.map(|content| content.bytes().len() as u64).sum()
    }

    /// Simulates a power cut: each unsynced change is kept, lost or torn.
    pub fn cut_power(&mut self, entropy: &mut Entropy) {
        let entry_loss = if entropy.draw(0, 1) == 0 { EntryLoss::Prefix } else { EntryLoss::Any };
        let prefix_length = entropy.draw(0, self.pending.len() as u64);
        for (index, change) in std::mem::take(&mut self.pending).into_iter().enumerate() {
            let survives = match entry_loss {
                EntryLoss::Prefix => (index as u64) < prefix_length,
                EntryLoss::Any => entropy.draw(0, 1) == 0,
            };
            if survives {
                change.apply(&mut self.durable);
            }
        }
        self.current.clone_from(&self.durable);
        for content in self.files.values_mut() {
            let byte_loss = match entropy.draw(0, 3) {
                0 => ByteLoss::All,
                1 => ByteLoss::None,
                _ => ByteLoss::Sectors,
            };
            content.cut_power(byte_loss, entropy);
        }
        self.free_unlinked();
    }

    /// Simulates process exit while the OS keeps running. Only data dropped by failed syncs is lost.
    pub fn end_process(&mut self) {
        for content in self.files.values_mut() {
            content.end_process();
        }
        self.free_unlinked();
    }

    /// Frees files that no directory entry refers to. No file may be open.
    fn free_unlinked(&mut self) {
        let states = [&self.current, &self.durable];
        let mut linked: BTreeSet<Inode> =
            states.iter().flat_map(|state| state.values()).flat_map(BTreeMap::values).copied().collect();
        // A power cut may still make a pending entry visible again.
        linked.extend(self.pending.iter().filter_map(|change| match change {
            Change::Link { inode, .. } | Change::Move { inode, .. } => Some(*inode),
            Change::Unlink { .. } => None,
        }));
        self.files.retain(|inode, _| linked.contains(inode));
    }

    /// Forgets removed files, because they belonged to an earlier member on this disk.
    pub(crate) fn forget_removed_files(&mut self) {
        self.removed_files.clear();
    }

    /// The contents of the matching files in `dir`, including removed files anywhere under it.
    pub fn files_including_removed(&self, dir: &Path, predicate: impl Fn(&Path) -> bool) -> BTreeMap<PathBuf, Vec<u8>> {
        let removed = self.removed_files.iter().filter(|(path, _)| path.starts_with(dir) && predicate(path));
        let mut files: BTreeMap<PathBuf, Vec<u8>> = removed.map(|(p, b)| (p.clone(), b.clone())).collect();
        files.extend(self.files_in(dir, predicate));
        files
    }

    /// The contents of the matching files in `dir`.
    pub fn files_in(&self, dir: &Path, predicate: impl Fn(&Path) -> bool) -> BTreeMap<PathBuf, Vec<u8>> {
        let Ok(inode) = self.directory(dir) else { return BTreeMap::new() };
        let files = self.current[&inode].iter().filter_map(|(name, inode)| {
            let path = dir.join(name);
            let content = self.files.get(inode).filter(|_| predicate(&path))?;
            Some((path, content.bytes().to_vec()))
        });
        files.collect()
    }

    /// The contents of all files, including removed ones.
    pub fn contents(&self) -> impl Iterator<Item = &[u8]> {
        self.files.values().map(Content::bytes).chain(self.removed_files.values().map(Vec::as_slice))
    }

    fn record_change(&mut self, record_change: Change) {
        record_change.apply(&mut self.current);
        self.pending.push(record_change);
    }
}

impl Change {
    fn touches(&self, directory: Inode) -> bool {
        match self {
            Self::Link { dir, .. } | Self::Unlink { dir, .. } => *dir == directory,
            Self::Move { from, to, .. } => from.0 == directory || to.0 == directory,
        }
    }

    fn apply(&self, directories: &mut BTreeMap<Inode, Entries>) {
        match self {
            Self::Link { dir, name, inode } => {
                if let Some(entries) = directories.get_mut(dir) {
                    entries.insert(name.clone(), *inode);
                }
            }
            Self::Unlink { dir, name } => {
                if let Some(entries) = directories.get_mut(dir) {
                    entries.remove(name);
                }
            }
            Self::Move { from, to, inode } => {
                if let Some(entries) = directories.get_mut(&from.0)
                    && entries.get(&from.1) == Some(inode)
                {
                    entries.remove(&from.1);
                }
                if let Some(entries) = directories.get_mut(&to.0) {
                    entries.insert(to.1.clone(), *inode);
                }
            }
        }
    }
}

fn components(path: &Path) -> impl Iterator<Item = &OsStr> {
    path.iter().filter(|name| *name != OsStr::new("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> &Path {
        Path::new(text)
    }

    fn exists(image: &Image, text: &str) -> bool {
        match image.node(path(text)) {
            Ok(Node::File(inode)) => {
                assert!(image.files.contains_key(&inode), "a directory entry refers to an existing file");
                true
            }
            result => result.is_ok(),
        }
    }

    /// Runs `steps` and cuts the power, with many seeds. Each distinct outcome lists which of `names` exist.
    fn power_cut_outcomes(steps: impl Fn(&mut Image), names: &[&str]) -> BTreeSet<Vec<bool>> {
        let outcome = |seed| {
            let mut image = Image::default();
            steps(&mut image);
            image.cut_power(&mut Entropy::seeded(seed));
            names.iter().map(|name| exists(&image, name)).collect()
        };
        (0..200).map(outcome).collect()
    }

    #[test]
    fn entry_is_durable_after_directory_sync() {
        let create = |image: &mut Image| {
            image.create_dir_all(path("/a/b")).unwrap();
            image.sync_dir(path("/")).unwrap();
            image.sync_dir(path("/a")).unwrap();
            let inode = image.create(path("/a/b/file")).unwrap();
            image.content(inode).write(0, b"synced inside");
            let sync_point = image.content(inode).sync_point();
            image.content(inode).sync(sync_point);
        };
        assert_eq!(
            power_cut_outcomes(create, &["/a/b", "/a/b/file"]),
            BTreeSet::from([vec![true, false], vec![true, true]])
        );
        let create_and_sync = |image: &mut Image| {
            create(image);
            image.sync_dir(path("/a/b")).unwrap();
        };
        assert_eq!(power_cut_outcomes(create_and_sync, &["/a/b/file"]), BTreeSet::from([vec![true]]));
    }

    #[test]
    fn unsynced_rename_is_atomic_and_may_be_lost() {
        let rename = |image: &mut Image| {
            image.create_dir_all(path("/a.tmp")).unwrap();
            image.create(path("/a.tmp/file")).unwrap();
            image.sync_dir(path("/a.tmp")).unwrap();
            image.sync_dir(path("/")).unwrap();
            image.rename(path("/a.tmp"), path("/a")).unwrap();
            assert!(exists(image, "/a/file") && !exists(image, "/a.tmp"));
        };
        let names = ["/a.tmp/file", "/a/file"];
        assert_eq!(power_cut_outcomes(rename, &names), BTreeSet::from([vec![true, false], vec![false, true]]));
    }

    #[test]
    fn unsynced_removal_may_be_lost_even_after_process_exit() {
        let remove = |image: &mut Image| {
            image.create(path("/file")).unwrap();
            image.remove_file(path("/file")).unwrap();
            image.end_process();
            assert!(!exists(image, "/file"));
            assert_eq!(image.files_including_removed(path("/"), |_| true).len(), 1, "oracles can still read it");
        };
        assert_eq!(power_cut_outcomes(remove, &["/file"]), BTreeSet::from([vec![false], vec![true]]));
    }

    #[test]
    fn rename_does_not_replace_non_empty_directory() {
        let mut image = Image::default();
        image.create_dir_all(path("/a")).unwrap();
        image.create_dir_all(path("/b")).unwrap();
        image.create(path("/b/file")).unwrap();
        assert_eq!(image.rename(path("/a"), path("/b")).unwrap_err().kind(), io::ErrorKind::DirectoryNotEmpty);
        image.remove_dir_all(path("/b")).unwrap();
        assert_eq!(image.list(path("/")).unwrap(), ["a"]);
    }
}
