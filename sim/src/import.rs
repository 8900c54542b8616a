//! Sweeps every crash point of importing an etcd data directory. The first start crashes at each call in turn, and the
//! member restarts until a start succeeds.
//!
//! Whatever the crash left behind, the final store must equal that of an uninterrupted import of the same files. etcd's
//! database must be intact under its new name, and no temporary files may remain.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use detcd_core::ids::MemberId;
use detcd_core::mvcc::index::IndexLoader;
use detcd_core::raft::Config;
use detcd_io::boot::execute::{Start, boot};
use detcd_io::boot::inspect::MemberPaths;
use detcd_io::boot::machine::Machine as Computer;
use detcd_io::boot::options::{ClusterState, Recovery, StartOptions};
use detcd_io::store::leases::LeaseSettings;
use madsim::runtime::Handle;

use crate::check::{Promise, Violation};
use crate::disk::SimDisk;
use crate::machine::{Crash, CrashPoint, Machine};
use crate::record::{Lines, Recorder, Trace};
use crate::run::on_thread;
use crate::store::{SimBackend, Tables};
use crate::world::DATA_DIR;

/// File contents by path, relative to the data directory.
pub type Files = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Imported {
    /// The store's tables after the import.
    pub tables: Tables,
    /// Number of calls made by the first start.
    pub calls: u64,
}

/// Maximum number of start attempts after the crash.
const STARTS_MAX: usize = 3;

/// Imports `files` with a crash at `point`, always followed by a power cut. `seed` determines which unsynced data
/// survives.
///
/// # Errors
/// An invariant was violated.
pub fn play(files: &Files, point: Option<CrashPoint>, seed: u64) -> Result<Imported, Violation> {
    let files = files.clone();
    on_thread(seed, move || async move { acts(&files, point, seed).await })?
}

async fn acts(files: &Files, point: Option<CrashPoint>, seed: u64) -> Result<Imported, Violation> {
    let broken = |what: String| Violation::new(Promise::Durability, what);
    let machine = Machine::new(seed, seed, Trace::new(Lines::Forget), Recorder::default());
    for (path, bytes) in files {
        machine.look().image.place(&Path::new(DATA_DIR).join(path), bytes);
    }
    machine.crash_at(point);
    let first = start(&machine).await;
    let calls = machine.calls();
    machine.crash_at(None);
    if point.is_none() {
        first.clone().map_err(broken)?;
    }
    machine.crash(Crash::PowerCut);
    let mut last = Err("never tried".to_owned());
    for _ in 0..STARTS_MAX {
        last = start(&machine).await;
        if last.is_ok() {
            break;
        }
    }
    last.map_err(|error| broken(format!("no start succeeds after a crash: {error}")))?;
    machine.crash(Crash::PowerCut);
    start(&machine).await.map_err(|error| broken(format!("the imported member does not start again: {error}")))?;
    check(&machine, files).map_err(broken)?;
    let tables = machine.look().tables().clone();
    Ok(Imported { tables, calls })
}

/// Runs one boot until it finishes or crashes.
async fn start(machine: &Machine) -> Result<(), String> {
    let node = Handle::current().create_node().name("member").build();
    let life = machine.begin_life(node.id());
    let task = node.spawn(async move {
        let opening = |directory: PathBuf| SimBackend::open(life.clone(), directory);
        let booted = boot(&SimDisk::new(life.clone()), &asked(), opening).await;
        booted.map(drop).map_err(|error| error.to_string())
    });
    let ended = tokio::select! {
        biased;
        () = machine.crashed() => Err("crashed".to_owned()),
        ended = task => ended.unwrap_or_else(|error| Err(error.to_string())),
    };
    machine.end_process();
    ended
}

fn asked() -> Start {
    Start {
        places: MemberPaths::new(PathBuf::from(DATA_DIR), None),
        asked: StartOptions {
            name: "a".to_owned(),
            initial_cluster: String::new(),
            token: String::new(),
            state: ClusterState::New,
            advertise_peer_urls: Vec::new(),
            learners_max: 1,
            recovery: Recovery::Ordinary,
            others: None,
            resolved: BTreeMap::new(),
        },
        machine: Computer { arch: "amd64".to_owned(), unsupported_arch: None, fd_limit: 1024 },
        segment_bytes: 4 << 10,
        raft: Config::new(MemberId(0)),
        leases: LeaseSettings::new(Duration::from_millis(100), 10),
        gathered_rows_max: IndexLoader::ROWS_MAX,
    }
}

/// Checks that etcd's database is intact under its new name and that no temporary files remain.
fn check(machine: &Machine, files: &Files) -> Result<(), String> {
    let inner = machine.look();
    let member = Path::new(DATA_DIR).join("member");
    let snap = inner.image.below(&member.join("snap"), |_| true);
    let kept: Vec<&Path> = snap.keys().filter_map(|path| path.file_name().map(Path::new)).collect();
    let database = Path::new("member/snap/db");
    if snap.get(&member.join("snap/db.imported")) != files.get(database) || snap.contains_key(&member.join("snap/db")) {
        return Err(format!("the database of etcd is not kept under its other name: {kept:?}"));
    }
    for name in ["lmdb.tmp", "lmdb/importing"] {
        if inner.image.node(&member.join(name)).is_ok() {
            return Err(format!("{name} is left over"));
        }
    }
    Ok(())
}
