//! Models what a disk may contain after a sequence of recorded calls.
//!
//! After a kill it contains everything. After a power loss it contains what was synced, plus an arbitrary subset of the
//! rest. Invariant: each sector, file length and directory entry independently has a value that it held at some point
//! since its last sync.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use detcd_io::entropy::Entropy;

use super::recorder::{Call, Node};

/// The unit that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;

type Sector = Rc<[u8; SECTOR_BYTES as usize]>;
type Sectors = BTreeMap<u64, Sector>;

/// The kind of crash that produces an image.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum CrashKind {
    /// The process was killed. The kernel keeps all writes.
    Killed,
    /// Power loss: no unsynced data survives.
    SyncedOnly,
    /// Power loss: each write survives entirely or not at all.
    WholeWrites,
    /// Power loss: each sector, length and directory entry has some value that it held since the last sync.
    Torn,
    /// Power loss: all unsynced sectors but one survive.
    AllButOne,
    /// Power loss: a single unsynced sector survives.
    OnlyOne,
}

impl CrashKind {
    pub(crate) const POWER_LOSSES: [Self; 5] =
        [Self::SyncedOnly, Self::WholeWrites, Self::Torn, Self::AllButOne, Self::OnlyOne];
}

#[derive(Clone, Default)]
pub(crate) struct DiskModel {
    files: Vec<FileContent>,
    names: Namespace,
    /// Number of calls so far, used to identify writes.
    writes: u64,
}

/// The durable and pending content of a file.
#[derive(Clone, Default)]
struct FileContent {
    durable: Sectors,
    durable_size: u64,
    /// The versions of each sector since its last sync, oldest first, each with the ID of its write.
    pending: BTreeMap<u64, Vec<(u64, Sector)>>,
    /// The file's lengths since the last sync.
    pending_sizes: Vec<u64>,
}

#[derive(Clone, Default)]
struct Namespace {
    /// Includes entries in directories that are not durable themselves.
    durable: BTreeMap<PathBuf, Node>,
    pending: Vec<Change>,
}

#[derive(Clone)]
enum Change {
    Create(PathBuf, Node),
    /// The node appears under its new name even if its old name was lost.
    Rename(PathBuf, PathBuf, Node),
    Remove(PathBuf),
}

impl DiskModel {
    pub(crate) fn apply(&mut self, call: &Call) {
        self.writes += 1;
        match call {
            Call::CreateFile { path, file } => {
                assert_eq!(*file, self.files.len());
                self.files.push(FileContent::default());
                self.names.pending.push(Change::Create(path.clone(), Node::File(*file)));
            }
            Call::CreateDirectory { path } => {
                self.names.pending.push(Change::Create(path.clone(), Node::Directory));
            }
            Call::Write { file, offset, bytes } => self.files[*file].write(*offset, bytes, self.writes),
            Call::SyncRange { file, offset, length } => self.files[*file].sync_range(*offset, *length),
            Call::Resize { file, size } => self.files[*file].resize(*size, self.writes),
            Call::Allocate { file, size } => {
                let grown = self.files[*file].size().max(*size);
                self.files[*file].resize(grown, self.writes);
            }
            Call::Sync { file } => self.files[*file].sync(),
            Call::SyncDirectory { path } => self.names.sync(path),
            Call::Rename { from, to, node } => {
                self.names.pending.push(Change::Rename(from.clone(), to.clone(), *node));
            }
            Call::Remove { path } => self.names.pending.push(Change::Remove(path.clone())),
            Call::Acknowledged { .. } => {}
        }
    }

    /// Writes the image left by a crash into the empty `directory`.
    pub(crate) fn crash(&self, kind: CrashKind, entropy: &mut Entropy, directory: &Path) {
        for (path, node) in self.names.after_crash(kind, entropy) {
            let path = directory.join(path);
            match node {
                Node::Directory => fs::create_dir(&path).unwrap(),
                Node::File(file) => self.files[file].after_crash(kind, entropy).write_to(&path),
            }
        }
    }
}

impl Namespace {
    fn sync(&mut self, directory: &Path) {
        for change in std::mem::take(&mut self.pending) {
            if change.touches(directory) {
                change.apply(&mut self.durable);
            } else {
                self.pending.push(change);
            }
        }
    }

    fn after_crash(&self, kind: CrashKind, entropy: &mut Entropy) -> BTreeMap<PathBuf, Node> {
        let mut names = self.durable.clone();
        // With a journal, a prefix of the changes survives. Without one, any subset does.
        let has_journal = entropy.draw(0, 1) == 0;
        let prefix_len = entropy.draw(0, self.pending.len() as u64);
        for (index, change) in self.pending.iter().enumerate() {
            let survives = match kind {
                CrashKind::Killed => true,
                CrashKind::SyncedOnly => false,
                _ if has_journal => (index as u64) < prefix_len,
                _ => entropy.draw(0, 1) == 0,
            };
            if survives {
                change.apply(&mut names);
            }
        }
        // A synced entry is unreachable if one of its parent directories is lost.
        let is_reachable = |path: &&PathBuf| {
            let ancestor = path.ancestors().skip(1).filter(|ancestor| !ancestor.as_os_str().is_empty());
            ancestor.into_iter().all(|above| names.get(above) == Some(&Node::Directory))
        };
        let reachable: BTreeSet<PathBuf> = names.keys().filter(is_reachable).cloned().collect();
        names.retain(|path, _| reachable.contains(path));
        names
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or_else(|| Path::new(""))
}

impl Change {
    fn touches(&self, directory: &Path) -> bool {
        match self {
            Self::Create(path, _) | Self::Remove(path) => parent(path) == directory,
            Self::Rename(from, to, _) => parent(from) == directory || parent(to) == directory,
        }
    }

    fn apply(&self, names: &mut BTreeMap<PathBuf, Node>) {
        match self {
            Self::Create(path, node) => drop(names.insert(path.clone(), *node)),
            Self::Rename(from, to, node) => {
                names.retain(|path, _| !path.starts_with(to));
                names.remove(from);
                let inside: Vec<PathBuf> = names.keys().filter(|path| path.starts_with(from)).cloned().collect();
                for path in inside {
                    let inner = names.remove(&path).unwrap();
                    names.insert(to.join(path.strip_prefix(from).unwrap()), inner);
                }
                names.insert(to.clone(), *node);
            }
            Self::Remove(path) => names.retain(|name, _| !name.starts_with(path)),
        }
    }
}

impl FileContent {
    fn size(&self) -> u64 {
        self.pending_sizes.last().copied().unwrap_or(self.durable_size)
    }

    fn sector(&self, number: u64) -> Sector {
        let newest = self.pending.get(&number).and_then(|versions| versions.last()).map(|(_, sector)| sector);
        newest.or_else(|| self.durable.get(&number)).cloned().unwrap_or_else(|| Rc::new([0; SECTOR_BYTES as usize]))
    }

    fn change(&mut self, offset: u64, length: u64, write: u64, byte: impl Fn(u64) -> u8) {
        let end = offset + length;
        for number in offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
            let mut sector = *self.sector(number);
            let start = number * SECTOR_BYTES;
            for position in offset.max(start)..end.min(start + SECTOR_BYTES) {
                sector[(position - start) as usize] = byte(position - offset);
            }
            self.pending.entry(number).or_default().push((write, Rc::new(sector)));
        }
    }

    fn write(&mut self, offset: u64, bytes: &[u8], write: u64) {
        self.change(offset, bytes.len() as u64, write, |position| bytes[position as usize]);
        let end = offset + bytes.len() as u64;
        if self.size() < end {
            self.pending_sizes.push(end);
        }
    }

    fn resize(&mut self, size: u64, write: u64) {
        if size < self.size() {
            let written =
                self.durable.keys().chain(self.pending.keys()).max().map_or(0, |last| (last + 1) * SECTOR_BYTES);
            self.change(size, written.saturating_sub(size), write, |_| 0);
        }
        if size != self.size() {
            self.pending_sizes.push(size);
        }
    }

    fn sync(&mut self) {
        self.durable_size = self.size();
        self.pending_sizes.clear();
        for (number, versions) in std::mem::take(&mut self.pending) {
            self.durable.extend(versions.last().map(|(_, sector)| (number, Rc::clone(sector))));
        }
    }

    fn sync_range(&mut self, offset: u64, length: u64) {
        self.durable_size = self.durable_size.max(self.size().min(offset + length));
        for number in offset / SECTOR_BYTES..(offset + length).div_ceil(SECTOR_BYTES) {
            let versions = self.pending.remove(&number).unwrap_or_default();
            self.durable.extend(versions.last().map(|(_, sector)| (number, Rc::clone(sector))));
        }
    }

    /// Returns the content left by a crash, with all of it marked durable.
    fn after_crash(&self, kind: CrashKind, entropy: &mut Entropy) -> Self {
        let mut result = Self { durable: self.durable.clone(), durable_size: self.durable_size, ..Self::default() };
        let length = self.pending_sizes.len() as u64;
        let sizes = match kind {
            CrashKind::Killed | CrashKind::AllButOne => length,
            CrashKind::SyncedOnly => 0,
            CrashKind::WholeWrites | CrashKind::Torn | CrashKind::OnlyOne => entropy.draw(0, length),
        };
        if let Some(newest) = sizes.checked_sub(1) {
            result.durable_size = self.pending_sizes[newest as usize];
        }
        let chosen = entropy.draw(0, (self.pending.len() as u64).max(1) - 1);
        let write_mask = entropy.draw(0, u64::MAX);
        for (index, (number, versions)) in self.pending.iter().enumerate() {
            let is_chosen = index as u64 == chosen;
            let version = match kind {
                CrashKind::Killed => versions.last(),
                CrashKind::SyncedOnly => None,
                // A surviving write restores its sectors as they were when it was made.
                CrashKind::WholeWrites => versions.iter().rev().find(|(write, _)| write_mask >> (write % 64) & 1 == 1),
                CrashKind::Torn => {
                    entropy.draw(0, versions.len() as u64).checked_sub(1).map(|index| &versions[index as usize])
                }
                CrashKind::AllButOne if is_chosen => None,
                CrashKind::AllButOne => versions.last(),
                CrashKind::OnlyOne if is_chosen => versions.last(),
                CrashKind::OnlyOne => None,
            };
            result.durable.extend(version.map(|(_, sector)| (*number, Rc::clone(sector))));
        }
        result
    }

    /// Writes the durable content to a file.
    fn write_to(&self, path: &Path) {
        let file = File::create_new(path).unwrap();
        file.set_len(self.durable_size).unwrap();
        let mut run: (u64, Vec<u8>) = (0, Vec::new());
        for (number, sector) in &self.durable {
            let start = number * SECTOR_BYTES;
            if run.0 + run.1.len() as u64 != start {
                self.write_run(&file, &run);
                run = (start, Vec::new());
            }
            run.1.extend_from_slice(&**sector);
        }
        self.write_run(&file, &run);
    }

    /// Writes a run of sectors, clipped to the file's length.
    fn write_run(&self, file: &File, (start, bytes): &(u64, Vec<u8>)) {
        let length = self.durable_size.saturating_sub(*start).min(bytes.len() as u64);
        file.write_all_at(&bytes[..length as usize], *start).unwrap();
    }
}
