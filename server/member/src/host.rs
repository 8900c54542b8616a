//! What a member needs from the machine that it runs on. A [`Host`] boots it, and then becomes its [`Runtime`].

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;

use detcd_io::boot::execute::{BootConfig, Booted};
use detcd_io::disk::Disk;
use detcd_io::fault::Fault;
use detcd_io::peer::snapshot_receiver::SnapshotReceiverHandle;
use detcd_io::peer::{Directory, Inbox};
use detcd_io::repair::StoreSource;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use detcd_services::context::{Network, ServerContext};
use detcd_services::task;
use tokio::task::JoinHandle;

use crate::compose::Assembled;

/// The machine of a member that is starting.
pub trait Host {
    type Disk: Disk;
    type Backend: Backend;
    type Signal: Send;
    type Runtime: Runtime<Self::Backend, Signal = Self::Signal>;

    fn disk(&self) -> Self::Disk;

    fn open_store(&self, directory: PathBuf) -> impl Future<Output = Result<Self::Backend, Fault>>;

    /// Fetches a peer's store for a repair.
    fn store_source(&self) -> impl StoreSource;

    /// Waits for a signal that cancels the boot.
    fn interrupted(&self) -> impl Future<Output = Self::Signal>;

    /// Runs beside a stage of the boot, which may wait for peers indefinitely. A host answers probes here.
    fn during(&self, stage: BootStage<'_>) -> impl Future<Output = Infallible>;

    /// Called as soon as the member has its identity, log and store.
    fn on_booted(&self, booted: &Booted<Self::Disk, Self::Backend>);

    /// From now on, a signal shuts the member down gracefully. Returns a signal that has arrived before.
    fn handle_signals(&mut self) -> Option<Self::Signal>;

    /// Opens the peer transport.
    fn connect(&mut self, endpoint: PeerEndpoint<Self::Backend>) -> Network;

    /// Attaches peer requests and monitoring to a member that does not run yet.
    fn attach(
        self,
        parts: &mut Assembled<Self::Disk, Self::Backend>,
    ) -> impl Future<Output = io::Result<Self::Runtime>>;
}

#[derive(Clone, Copy)]
pub enum BootStage<'a> {
    /// With automatic membership, a member without data waits to bootstrap or join.
    Admission,
    /// The member reads its data directory, and repairs its store if necessary.
    Loading(&'a BootConfig),
}

/// The member's end of the peer transport.
pub struct PeerEndpoint<B> {
    pub directory: Directory,
    pub inbox: Inbox,
    pub snapshots: SnapshotReceiverHandle,
    /// Has the membership, which accompanies a snapshot.
    pub store: Store<B>,
}

/// The environment that a member runs in: threads, client and peer connections, and the shutdown signal.
pub trait Runtime<B: Backend>: Send {
    /// The shutdown signal.
    type Signal: Send;

    /// Runs a worker that does file I/O and may block its thread.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    fn run_blocking(&mut self, name: &str, worker: impl Future<Output = ()> + Send + 'static) -> io::Result<()>;

    /// Runs the WAL writer, a blocking worker that is woken for every write and needs no timers.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    fn run_wal_writer(&mut self, name: &str, writer: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        self.run_blocking(name, writer)
    }

    /// Runs a blocking worker that also opens connections of its own.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    fn run_with_sockets(&mut self, name: &str, worker: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        self.run_blocking(name, worker)
    }

    /// Runs a blocking worker for which a shutdown does not wait.
    ///
    /// # Errors
    /// The thread cannot be spawned.
    fn run_detached(&mut self, name: &str, worker: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        self.run_blocking(name, worker)
    }

    fn cpus() -> usize {
        1
    }

    /// Runs a password check only while a CPU has nothing else to do.
    fn when_idle(check: impl Fn() -> bool + Send + Sync) -> bool {
        check()
    }

    /// Lowers the scheduling priority of the calling thread, which must belong to a blocking worker.
    fn lower_priority() {}

    /// Runs the driver, which the blocking workers wake frequently.
    fn run_driver<T: Send + 'static>(&mut self, driver: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        task::spawn(driver)
    }

    /// Waits for the shutdown signal. Cancel safe.
    fn signal(&mut self) -> impl Future<Output = Self::Signal> + Send;

    /// Starts serving clients.
    fn serve(&mut self, member: &ServerContext<B>);

    /// Stops accepting requests and waits for those in flight. Cancelled if that takes too long or the driver has
    /// stopped.
    fn drain(&mut self) -> impl Future<Output = ()> + Send;

    /// Flushes the driver's last messages to the peers, then closes the peer connections.
    fn disconnect(&mut self) -> impl Future<Output = ()> + Send;
}
