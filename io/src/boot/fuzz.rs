//! Fuzz entry point that starts a member on an arbitrary file tree and arbitrary store rows. Tests on the stable
//! toolchain call it too.
//!
//! Invariants checked for every input:
//! - Startup ends in a running member, a refusal or a typed error, never in a panic.
//! - A refused start leaves the tree unchanged, except for the directory and lock file that locking creates. The
//!   exception is a refusal for the membership of a store, which must be recovered first.
//! - No existing file is lost; at least a copy of it remains.
//! - A store starts only after its import has finished.
//! - A joining member is the one that the cluster knows by its URLs, and it has never served clients.
//! - An accepted start is accepted again, with the same result.
//! - A started member can run, stop and start again, unless its log contained its own removal.
//! - A forced start without a WAL behaves like an ordinary one. The next forced start leaves the member as the only
//!   voter.
//!
//! The input format is described in [`input`].

pub mod input;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use detcd_core::ids::{Index, Term};
use detcd_core::membership::Membership;
use detcd_core::raft::{Configuration, Effect, Effects, Entry, EntryRange, Input, LogPosition, Raft, Timer};

use self::input::{DATA_DIR, SEPARATE_WAL_DIR};
use super::execute::{BootConfig, BootError, Booted, boot};
use super::inspect::IMPORT_MARKER;
use super::options::{ClusterState, Recovery, StartOptions, parse_members};
use super::refusal::StartRefusal;
use super::url::Url;
use crate::disk::{Disk, Kind, MemoryDisk};
use crate::fault::Fault;
use crate::store::backend::Backend;
use crate::store::memory::{MemoryBackend, MemoryStores};
use crate::wal::entry::Metadata;
use crate::wal::fuzz::ready;
use crate::wal::{EntryReader, SegmentName};
use crate::workers::apply::{Applier, ApplyBudget, ApplyReport};

/// The result of starting on the tree.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Outcome {
    /// A member started.
    Started {
        /// The last index of its Raft log.
        last: Index,
        /// Its applied index at the end of the short run.
        applied: Index,
    },
    /// The plan rejected the start.
    Refused(String),
    /// Files are corrupt or inconsistent with each other, or use an unimplemented feature.
    Failed(String),
}

/// All inputs of a start.
struct World {
    disk: MemoryDisk,
    stores: MemoryStores,
    config: BootConfig,
}

/// The recovered state that a second start must reproduce.
#[derive(Debug, PartialEq)]
struct RecoveredState {
    metadata: Metadata,
    /// All entries are evicted, because two starts may keep different ones in memory.
    raft: Raft,
    entries: Vec<Entry>,
    snapshot_index: Index,
    membership: Membership,
    applied: Index,
    current: i64,
}

type Tree = BTreeMap<PathBuf, Option<Vec<u8>>>;

/// The step limit of one run. A single member elects itself and applies its log in far fewer steps.
const RUN_STEPS_MAX: usize = 256;

/// Starts a member on the files and options that `input` describes.
///
/// # Panics
/// If one of the module's invariants is violated, which is a bug.
#[must_use]
pub fn start(input: &[u8]) -> Outcome {
    let world = World::parse(input);
    let before = world.tree();
    let is_forced = world.config.options.recovery == Recovery::ForceNewCluster;
    let mut first = match world.boot() {
        Ok(booted) => recovered_state(&booted),
        Err(BootError::Refused(refusal)) => {
            world.check_refused(&refusal, &before);
            return Outcome::Refused(refusal.to_string());
        }
        Err(error) => {
            world.check_no_file_lost(&before);
            return Outcome::Failed(error.to_string());
        }
    };
    world.check_no_file_lost(&before);
    let marker = world.config.paths.store().join(IMPORT_MARKER);
    assert!(!world.tree().contains_key(&marker), "a store started with an unfinished import");
    if world.config.options.state == ClusterState::Existing && !world.has_wal_in(&before) {
        world.check_joined(first.metadata);
    }
    let initial_metadata = first.metadata;
    if is_forced && !world.has_wal_in(&before) {
        // Without a WAL, a forced start bootstraps or joins like any other, as in etcd. The next one forces the new
        // cluster, unless the member has joined and not yet received anything from its cluster.
        let before = world.tree();
        first = match world.boot() {
            Ok(booted) => recovered_state(&booted),
            Err(BootError::Fault(fault @ Fault::Inconsistent { .. })) if first.raft.last() == LogPosition::ZERO => {
                world.check_no_file_lost(&before);
                return Outcome::Failed(fault.to_string());
            }
            Err(error) => panic!("a forced start of an initial member failed: {error}"),
        };
    }
    let second = world.boot_again();
    assert_eq!(recovered_state(&second), first, "a second start must recover the same state");
    let store = second.store.clone();
    if let Err(fault) = run_briefly(second) {
        return Outcome::Failed(fault.to_string());
    }
    let applied = store.applied().index;
    let batch = store.seal();
    ready(store.backend().commit(&batch)).expect("an in-memory commit cannot fail");
    let local_id = first.raft.id();
    let tree_after_run = world.tree();
    let third = match world.boot() {
        Ok(booted) => recovered_state(&booted),
        Err(BootError::Refused(refusal @ StartRefusal::Removed)) if store.membership().is_removed(local_id) => {
            world.check_untouched(&tree_after_run);
            return Outcome::Refused(refusal.to_string()); // its log contained its own removal
        }
        Err(error) => panic!("restart after a run failed: {error}"),
    };
    assert_eq!(
        (first.metadata, third.metadata),
        (initial_metadata, initial_metadata),
        "the WAL metadata must never change"
    );
    assert_eq!(third.applied, applied);
    assert_eq!(third.membership, *store.membership());
    assert_eq!(third.current, store.current());
    assert!(first.raft.term() <= third.raft.term() && first.raft.last().index <= third.raft.last().index);
    assert!(first.raft.commit() <= third.raft.commit());
    let last = third.raft.last().index;
    if is_forced && applied == last {
        assert_eq!(Configuration::of(&third.membership), Configuration::of_voters([local_id]), "expected a sole voter");
    }
    Outcome::Started { last, applied }
}

impl World {
    fn boot(&self) -> Result<Booted<MemoryDisk, MemoryBackend>, BootError> {
        let open = |directory: PathBuf| async move { self.stores.open(&self.disk, &directory).await };
        ready(boot(&self.disk, &self.config, open))
    }

    fn boot_again(&self) -> Booted<MemoryDisk, MemoryBackend> {
        self.boot().unwrap_or_else(|error| panic!("an accepted start failed when repeated: {error}"))
    }

    fn tree(&self) -> Tree {
        let mut tree = Tree::new();
        let mut pending = [DATA_DIR, SEPARATE_WAL_DIR, "w.tmp"].map(PathBuf::from).to_vec();
        while let Some(path) = pending.pop() {
            let Ok(stat) = ready(self.disk.stat(&path)) else { continue };
            if stat.kind == Kind::Directory {
                let names = ready(self.disk.list(&path)).expect("a directory can be listed");
                pending.extend(names.iter().map(|name| path.join(name)));
            }
            let content = self.disk.bytes(&path);
            tree.insert(path, content);
        }
        tree
    }

    /// Whether the tree contains a WAL segment, which means that a member has run on it.
    fn has_wal_in(&self, tree: &Tree) -> bool {
        let is_segment =
            |path: &PathBuf| path.file_name().and_then(|name| SegmentName::parse(name.to_str()?)).is_some();
        tree.keys().any(|path| path.parent() == Some(&self.config.paths.wal_dir) && is_segment(path))
    }

    /// Checks that the member joined the running cluster, under the ID registered for its URLs, and has never served
    /// clients.
    fn check_joined(&self, metadata: Metadata) {
        let StartOptions { name, initial_cluster, running_cluster, .. } = &self.config.options;
        let others = running_cluster.as_ref().expect("joining requires a running cluster");
        assert_eq!(metadata.cluster, others.cluster.0, "joined the wrong cluster");
        let local = others.members.iter().find(|member| member.id == metadata.member).expect("unknown member ID");
        let urls = parse_members(initial_cluster).expect("already parsed during startup");
        let urls: BTreeSet<&str> = urls[name].iter().map(Url::as_str).collect();
        assert_eq!(local.peer_urls.iter().map(String::as_str).collect::<BTreeSet<_>>(), urls, "wrong peer URLs");
        assert!(local.client_urls.is_empty(), "an already bootstrapped member joined again");
    }

    fn check_refused(&self, refusal: &StartRefusal, before: &Tree) {
        match refusal {
            StartRefusal::TooManyLearners => self.check_no_file_lost(before),
            StartRefusal::Removed if before.contains_key(&self.config.paths.store()) => self.check_no_file_lost(before),
            _ => self.check_untouched(before),
        }
    }

    /// Checks that a refused start only created the directory and lock file. It may remove the write probe file, as
    /// etcd does.
    fn check_untouched(&self, before: &Tree) {
        let after = self.tree();
        for (path, content) in before.iter().filter(|(path, _)| !path.ends_with(".touch")) {
            assert_eq!(after.get(path), Some(content), "a refused start changed {}", path.display());
        }
        let paths = &self.config.paths;
        let lock_paths = BTreeSet::from([paths.data_dir.clone(), paths.member(), paths.lock()]);
        let new = after.keys().find(|path| !before.contains_key(*path) && !lock_paths.contains(*path));
        assert_eq!(new, None, "a refused start created a file");
    }

    /// Checks that every file, or a copy of it, still exists. Only staged files and the write probe may disappear, and
    /// the import marker once etcd's database has been renamed.
    fn check_no_file_lost(&self, before: &Tree) {
        let after = self.tree();
        for (path, content) in before {
            let text = path.to_string_lossy();
            if content.is_none() || text.contains(".tmp") || text.ends_with(".touch") {
                continue;
            }
            if *path == self.config.paths.store().join(IMPORT_MARKER)
                && !after.contains_key(&self.config.paths.etcd_store())
            {
                continue;
            }
            // Importing etcd's database again sets the store aside.
            let paths = &self.config.paths;
            let set_aside = path.strip_prefix(paths.store()).ok().map(|name| paths.stale_store().join(name));
            let is_copy =
                |other: &Path| other.to_string_lossy().starts_with(&*text) || set_aside.as_deref() == Some(other);
            // A forced new cluster appends to the WAL, so compare prefixes.
            let is_same =
                |candidate: &Option<Vec<u8>>| trimmed(candidate.as_ref()).starts_with(trimmed(content.as_ref()));
            let is_preserved = after.iter().any(|(other, candidate)| is_copy(other) && is_same(candidate));
            assert!(is_preserved, "{} is lost", path.display());
        }
    }
}

/// Strips trailing zeros, because a WAL segment may be extended with them.
fn trimmed(content: Option<&Vec<u8>>) -> &[u8] {
    let bytes = content.map_or(&[][..], Vec::as_slice);
    &bytes[..bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]
}

fn recovered_state(booted: &Booted<MemoryDisk, MemoryBackend>) -> RecoveredState {
    let mut raft = booted.raft.clone();
    let mut reader = EntryReader::new(booted.wal.disk().clone(), booted.wal.dir());
    let entry = |index| {
        raft.log().entry(index).cloned().unwrap_or_else(|| {
            let term = raft.log().term_at(index).expect("it is in the log");
            let read = ready(reader.read(EntryRange { first: index, last: index, term }, u64::MAX));
            read.expect("an evicted entry is in the WAL").remove(0)
        })
    };
    let entries = (raft.log().base().index.0..raft.last().index.0).map(|before| Index(before + 1)).map(entry).collect();
    raft.evict(0);
    RecoveredState {
        metadata: booted.metadata,
        raft,
        entries,
        snapshot_index: booted.snapshot_index,
        membership: (*booted.store.membership()).clone(),
        applied: booted.store.applied().index,
        current: booted.store.current(),
    }
}

/// Runs the member briefly: it applies committed entries and, if it can, elects itself.
///
/// # Errors
/// A local I/O error occurred, or the log contains an unimplemented command.
pub fn run_briefly<D: Disk, B: Backend>(booted: Booted<D, B>) -> Result<(), Fault> {
    let Booted { mut raft, store, mut wal, .. } = booted;
    let mut applier = Applier::new(store);
    let mut effects = Effects::new();
    let mut apply_report = ApplyReport::default();
    raft.start(&mut effects);
    let budget = ApplyBudget { commands: 16, keys: 64 };
    let mut reader = EntryReader::new(wal.disk().clone(), wal.dir());
    for _ in 0..RUN_STEPS_MAX {
        if let Some(range) = raft.missing_for_apply() {
            let entries = ready(reader.read(range, u64::MAX)).expect("an evicted entry is in the WAL");
            raft.reload(entries, &mut effects);
        }
        let mut writes = 0;
        for effect in std::mem::take(&mut effects) {
            match effect {
                Effect::Append(write) => {
                    wal.append(&write);
                    ready(wal.cut_if_full())?;
                    writes += 1;
                }
                Effect::Apply { entries } => applier.push(entries),
                _ => {}
            }
        }
        if writes > 0 {
            ready(wal.sync())?;
            raft.step(Input::Persisted { writes }, &mut effects);
        } else if !applier.is_idle() {
            applier.work(budget, &mut apply_report)?;
            for (index, change) in apply_report.changes.drain(..) {
                raft.step(Input::ConfigurationChanged { index, change }, &mut effects);
            }
            if applier.is_idle() {
                raft.step(Input::Applied { upto: applier.applied() }, &mut effects);
            }
        } else if raft.leader().is_none() && raft.term() < Term(u64::MAX / 4) {
            raft.step(Input::Expired(Timer::Election), &mut effects);
        } else if effects.is_empty() && raft.missing_for_apply().is_none() {
            break;
        }
    }
    ready(wal.close())
}
