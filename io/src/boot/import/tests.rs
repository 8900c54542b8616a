//! Tests that an import rejects a copy that differs from its source, and a snapshot that differs from its sender's
//! metadata.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use detcd_core::ids::{Index, MemberId, Term};
use detcd_core::raft::snapshot::Snapshot;
use detcd_core::raft::{Configuration, LogPosition};

use super::{receive, stage};
use crate::boot::execute::BootError;
use crate::boot::fuzz::input::boot_config;
use crate::boot::import::source::Source;
use crate::disk::MemoryDisk;
use crate::fault::Fault;
use crate::memory::{Consumer, MemoryBudget};
use crate::peer::snapshot_fuzz::snapshot_of_database;
use crate::store::backend::{Backend, CommitOutcome, RawRow, ScanRange, Size, Visit};
use crate::store::batch::Batch;
use crate::store::buckets::Bucket;
use crate::store::memory::{MemoryBackend, MemoryFrozen};
use crate::wal::fuzz::ready;

const DATABASE: &str = "db";

/// What happens to the last row of each transaction.
#[derive(Clone, Copy, Debug)]
enum Loss {
    Intact,
    RowDropped,
    ValueReplaced,
}

/// An in-memory backend that loses data but reports success.
#[derive(Clone)]
struct LossyBackend(MemoryBackend, Loss);

impl LossyBackend {
    fn new(loss: Loss) -> Self {
        Self(MemoryBackend::default(), loss)
    }
}

impl Backend for LossyBackend {
    type Frozen = MemoryFrozen;

    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.0.get(bucket, key)
    }

    fn scan(&self, slice: ScanRange<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault> {
        self.0.scan(slice, visit)
    }

    async fn commit(&self, batch: &Batch) -> Result<CommitOutcome, Fault> {
        self.0.commit(batch).await
    }

    async fn size(&self) -> Result<Size, Fault> {
        self.0.size().await
    }

    fn freeze(&self) -> Result<MemoryFrozen, Fault> {
        self.0.freeze()
    }

    async fn load(&self, rows: &[RawRow]) -> Result<CommitOutcome, Fault> {
        let mut rows: Vec<RawRow> =
            rows.iter().map(|row| RawRow { key: row.key.clone(), value: row.value.clone(), ..*row }).collect();
        match (self.1, rows.pop()) {
            (Loss::Intact, Some(last)) => rows.push(last),
            (Loss::ValueReplaced, Some(last)) => rows.push(RawRow { value: Some(Bytes::from_static(b"?")), ..last }),
            (Loss::RowDropped, _) | (_, None) => {}
        }
        self.0.load(&rows).await
    }

    async fn create_sibling(&self) -> Result<Self, Fault> {
        Ok(Self::new(self.1))
    }

    async fn replace(&self, copy: Self) -> Result<(), Fault> {
        self.0.replace(copy.0).await
    }

    fn switch_to(&self, copy: Self) {
        self.0.switch_to(copy.0);
    }

    async fn detach(&self, copy: &Self, to: &Path) -> Result<(), Fault> {
        self.0.detach(&copy.0, to).await
    }

    async fn discard(&self, copy: Self) {
        self.0.discard(copy.0).await;
    }
}

/// A disk with a database that etcd wrote.
fn disk() -> MemoryDisk {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/etcd/young/member/snap/db");
    let disk = MemoryDisk::new();
    disk.put(Path::new(DATABASE), std::fs::read(path).expect("the golden database exists"));
    disk
}

#[test]
fn import_detects_lost_or_changed_rows() {
    let import = |loss: Loss| {
        let disk = disk();
        let source = ready(Source::open(&disk, DATABASE.into())).expect("a database");
        let open = |_: PathBuf| async move { Ok(LossyBackend::new(loss)) };
        ready(stage(&disk, &boot_config(0), &source, &open))
    };
    assert!(import(Loss::Intact).is_ok());
    for loss in [Loss::RowDropped, Loss::ValueReplaced] {
        let Err(BootError::Fault(Fault::Inconsistent { cause, .. })) = import(loss) else {
            panic!("{loss:?} was not detected")
        };
        assert!(cause.starts_with("the imported rows differ from the source"), "{cause}");
    }
}

#[test]
fn received_snapshot_must_match_its_metadata() {
    let disk = disk();
    let try_receive = |loss: Loss, snapshot: &Snapshot| {
        let (lease_settings, charge) = (boot_config(0).leases, MemoryBudget::default().open(Consumer::Peers));
        let result =
            ready(receive(&disk, Path::new(DATABASE), &LossyBackend::new(loss), lease_settings, snapshot, charge))
                .map(|store| store.membership());
        result.map_err(|fault| match fault {
            Fault::Inconsistent { cause, .. } => cause,
            fault => panic!("{fault}"),
        })
    };
    let announced = snapshot_of_database(&disk.bytes(Path::new(DATABASE)).expect("the file exists")).expect("a store");
    let Snapshot { mark, configuration } = announced.clone();
    assert!(
        try_receive(Loss::Intact, &announced).is_ok_and(|membership| Configuration::of(&membership) == configuration)
    );
    for mark in
        [LogPosition::new(Index(mark.index.0 + 1), mark.term), LogPosition::new(mark.index, Term(mark.term.0 + 1))]
    {
        let cause = try_receive(Loss::Intact, &Snapshot { mark, ..announced.clone() }).expect_err("wrong position");
        assert!(cause.ends_with(&format!("not at {mark}")), "{cause}");
    }
    let wrong_members = Snapshot { configuration: Configuration::of_voters([MemberId(7)]), ..announced.clone() };
    let cause = try_receive(Loss::Intact, &wrong_members).expect_err("wrong membership");
    assert!(cause.starts_with("its members are"), "{cause}");
    for loss in [Loss::RowDropped, Loss::ValueReplaced] {
        assert_eq!(
            try_receive(loss, &announced).err().as_deref(),
            Some("the copied rows differ from the source"),
            "{loss:?}"
        );
    }
}
