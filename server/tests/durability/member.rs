//! A complete in-process member: the real boot, WAL writer, committer, driver and services, on an in-memory disk and
//! backend.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use detcd_config::{self as config, Config};
use detcd_core::ids::MemberId;
use detcd_core::mvcc::index::IndexLoader;
use detcd_core::raft;
use detcd_io::boot::execute::{BootConfig, boot};
use detcd_io::boot::machine::Machine;
use detcd_io::driver::{ExitReason, Peers};
use detcd_io::entropy::Entropy;
use detcd_io::fault::Fault;
use detcd_io::memory::MemoryBudget;
use detcd_io::memory::process::Usage;
use detcd_io::store::backend::{Backend, CommitOutcome, RawRow, ScanRange, Size, Visit};
use detcd_io::store::batch::Batch;
use detcd_io::store::buckets::Bucket;
use detcd_io::store::memory::{MemoryBackend, MemoryFrozen};
use detcd_member::compose::{Assembled, Dependencies, assemble, lease_settings};
use detcd_proto::etcdserverpb as pb;
use detcd_proto::etcdserverpb::kv_server::Kv as _;
use detcd_services::context::ServerContext;
use detcd_services::grpc::kv::KvService;
use detcd_services::peers::forward::NoMembers;
use detcd_services::read_index::read_barrier;
use detcd_services::request::caller::Caller;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::{Request, Status};

use crate::disk::GatedDisk;

/// An in-memory backend that can simulate a full disk.
#[derive(Clone, Default)]
pub(crate) struct FillableBackend {
    memory: MemoryBackend,
    is_full: Arc<AtomicBool>,
}

impl FillableBackend {
    pub(crate) fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::SeqCst);
    }
}

impl Backend for FillableBackend {
    type Frozen = MemoryFrozen;

    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.memory.get(bucket, key)
    }

    fn scan(&self, slice: ScanRange<'_>, visit: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), Fault> {
        self.memory.scan(slice, visit)
    }

    async fn commit(&self, batch: &Batch) -> Result<CommitOutcome, Fault> {
        if self.is_full.load(Ordering::SeqCst) { Ok(CommitOutcome::NoSpace) } else { self.memory.commit(batch).await }
    }

    async fn size(&self) -> Result<Size, Fault> {
        self.memory.size().await
    }

    fn freeze(&self) -> Result<MemoryFrozen, Fault> {
        self.memory.freeze()
    }

    async fn load(&self, rows: &[RawRow]) -> Result<CommitOutcome, Fault> {
        if self.is_full.load(Ordering::SeqCst) { Ok(CommitOutcome::NoSpace) } else { self.memory.load(rows).await }
    }

    async fn create_sibling(&self) -> Result<Self, Fault> {
        Ok(Self { memory: MemoryBackend::default(), is_full: Arc::clone(&self.is_full) })
    }

    async fn replace(&self, copy: Self) -> Result<(), Fault> {
        self.memory.replace(copy.memory).await
    }

    fn switch_to(&self, copy: Self) {
        self.memory.switch_to(copy.memory);
    }

    async fn detach(&self, copy: &Self, to: &Path) -> Result<(), Fault> {
        self.memory.detach(&copy.memory, to).await
    }

    async fn discard(&self, _: Self) {}
}

/// The state that survives a restart.
#[derive(Clone)]
pub(crate) struct Storage {
    pub(crate) disk: GatedDisk,
    pub(crate) store: FillableBackend,
    pub(crate) configure: fn(&mut Config),
}

/// An assembled member, whose driver may not have started yet.
pub(crate) struct TestMember {
    pub(crate) member: ServerContext<FillableBackend>,
    /// Completes when the driver exits.
    pub(crate) driver: JoinHandle<Result<ExitReason, Fault>>,
    start_sender: Option<oneshot::Sender<()>>,
    _stop: oneshot::Sender<()>,
}

fn config() -> Config {
    // With an explicit interval, no commit is deferred, and the only syncs of files are those of the WAL's segments.
    let args =
        ["--name=a", "--data-dir=d", "--memory-budget=512MiB", "--backend-batch-interval=100ms"].map(str::to_owned);
    let outcome = config::read(&args, &[], |_| Err(std::io::ErrorKind::NotFound.into()));
    match outcome.result.unwrap() {
        config::Request::Start(config) => *config,
        other => panic!("{other:?}"),
    }
}

impl Storage {
    pub(crate) fn new() -> Self {
        Self { disk: GatedDisk::new(), store: FillableBackend::default(), configure: |_| {} }
    }

    /// Boots and assembles a member whose driver waits for [`TestMember::start_driver`].
    pub(crate) async fn assemble(&self) -> TestMember {
        let mut config = config();
        (self.configure)(&mut config);
        let start = BootConfig {
            paths: config.data.paths.clone(),
            linking: config.data.linking,
            options: config.start_options.clone(),
            machine: Machine { arch: "amd64".to_owned(), unsupported_arch: None, fd_limit: 1024 },
            segment_bytes: 4096,
            raft: raft::Config::new(MemberId(0)),
            leases: lease_settings(&config),
            index_batch_rows_max: IndexLoader::ROWS_MAX,
        };
        // Once the WAL has a snapshot record, the backend file must exist at the next start.
        let open = |directory: std::path::PathBuf| async move {
            detcd_io::disk::write_atomically(&self.disk.memory, &directory, "data.mdb", b"store").await?;
            Ok(self.store.clone())
        };
        let booted = boot(&self.disk, &start, open).await.unwrap();
        let peers = Peers::alone(booted.metadata.cluster, booted.metadata.member);
        let memory = MemoryBudget::with_usage(config.limits.memory, || Usage { used: 0, limit: 1 << 30 });
        let environment = Dependencies {
            entropy: Entropy::seeded(self.disk.memory.syncs()),
            wall_millis: 0,
            peers,
            forward: Arc::new(NoMembers),
            memory,
        };
        let Assembled { driver, writer, committer, compactor, snapshot_workers, member, stop, data_dir_lock, .. } =
            assemble(booted, &config, environment);
        let (release, start_receiver) = oneshot::channel();
        tokio::spawn(writer.run());
        tokio::spawn(committer.run());
        tokio::spawn(compactor.run(detcd_io::disk::MemoryDisk::new(), config.data.paths.key_index()));
        tokio::spawn(snapshot_workers.entry_reader.run());
        let driver = tokio::spawn(async move {
            let _claim = data_dir_lock;
            start_receiver.await.unwrap();
            driver.run().await
        });
        TestMember { member, driver, start_sender: Some(release), _stop: stop }
    }

    /// Starts a member and waits until it is the leader.
    pub(crate) async fn start(&self) -> TestMember {
        let mut node = self.assemble().await;
        node.start_driver();
        read_barrier(&node.member, &Caller::MEMBER).await.unwrap();
        node
    }
}

impl TestMember {
    pub(crate) fn start_driver(&mut self) {
        self.start_sender.take().unwrap().send(()).unwrap();
    }

    pub(crate) fn put(&self, value: impl Into<Bytes>) -> JoinHandle<Result<(), Status>> {
        let service = KvService::new(self.member.clone());
        let request = pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
        tokio::spawn(async move { service.put(Request::new(request)).await.map(drop) })
    }

    /// Reads the key's value with a linearizable read.
    pub(crate) async fn get(&self) -> Result<Bytes, Status> {
        let service = KvService::new(self.member.clone());
        let request = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let response = service.range(Request::new(request)).await?.into_inner();
        Ok(response.kvs.first().map(|kv| kv.value.clone()).unwrap_or_default())
    }
}

/// Advances time until all work that does not depend on the test has finished.
pub(crate) async fn settle() {
    tokio::time::sleep(Duration::from_secs(2)).await;
}
