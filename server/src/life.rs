//! One life of a member that has booted: its parts begin, it publishes itself, serves, and ends in order. The binary and the simulator live it alike, so that the end is played, too.
//!
//! Clients are served only after the member has published itself. At the end it first hands over what others can go on with, while it still serves: the leadership, and what leases have left. Then go
//! the clients, the driver, the other members, the parts that write, and, once the key index is saved, the lock on the data directory.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use detcd_io::boot::rollback;
use detcd_io::disk::Disk;
use detcd_io::driver;
use detcd_io::fault::Fault;
use detcd_io::peer::snapshot_receiver::SnapshotReceiver;
use detcd_io::store::Store;
use detcd_io::store::backend::Backend;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinError, JoinHandle};

use crate::cluster::{election, publish};
use crate::compose::{Assembled, SnapshotWorkers};
use crate::config::{Config, Data, Features};
use crate::context::ServerContext;
use crate::corruption::at_start::{self, Inconsistent};
use crate::corruption::periodic::{self, Comparison};
use crate::maintenance::{auto_compact, first_defragment};
use crate::tenants;

/// How long clients may take to their end where nobody works for them any more: answers that are on their way.
const LAST_ANSWERS: Duration = Duration::from_millis(500);
const WRITES_POLL: Duration = Duration::from_millis(10);

/// What is around a member: its threads, its clients, other members, and whoever tells it to end.
pub trait Host<B: Backend>: Send {
    /// What tells a member to end.
    type Signal: Send;

    /// Runs a part that works with files, which may block its thread.
    ///
    /// # Errors
    /// There is no room for it.
    fn run_blocking(&mut self, name: &str, part: impl Future<Output = ()> + Send + 'static) -> io::Result<()>;

    /// The same for the log writer, which is woken for every write and needs no timers.
    ///
    /// # Errors
    /// As above.
    fn run_log_writer(&mut self, name: &str, writer: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
        self.run_blocking(name, writer)
    }

    /// Lets other threads go before the calling one, which is that of a part that blocks.
    fn give_way() {}

    /// Runs the driver, which the parts that block wake all the time.
    fn run_driver<T: Send + 'static>(&mut self, driver: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        tokio::spawn(driver)
    }

    /// Waits until the member is told to end. May be given up and asked again.
    fn signal(&mut self) -> impl Future<Output = Self::Signal> + Send;

    /// Serves clients from now on.
    fn serve(&mut self, member: &ServerContext<B>);

    /// Lets no more requests in, and waits for those that are there. Given up when it takes too long, or nobody is left to answer them.
    fn drain(&mut self) -> impl Future<Output = ()> + Send;

    /// Waits until other members have heard the driver's last words, and leaves them.
    fn disconnect(&mut self) -> impl Future<Output = ()> + Send;
}

/// How a life ended well.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Ended<S> {
    /// The member was told to end.
    Signal(S),
    /// It was removed from the cluster.
    Removed,
}

/// How it ended otherwise.
#[derive(Debug)]
pub enum Failure {
    /// The machine failed.
    Fault(Fault),
    /// The process did.
    Process(io::Error),
    /// The member holds other data than its cluster, and was asked not to start then.
    Inconsistent(Inconsistent),
}

/// What decides how long a life lasts.
struct Engine {
    driver: JoinHandle<Result<driver::Ended, Fault>>,
    faults: mpsc::Receiver<Fault>,
    stop: oneshot::Sender<()>,
}

/// Runs the parts of a member, and `receiver`, until somebody or something ends it.
///
/// # Errors
/// The machine or the process failed. The member ended in order as far as it could.
pub async fn live<D: Disk, B: Backend, H: Host<B>>(
    parts: Assembled<D, B>,
    receiver: SnapshotReceiver<D>,
    config: &Config,
    host: &mut H,
) -> Result<Ended<H::Signal>, Failure> {
    if config.features.compares_at_start {
        tokio::select! {
            biased;
            signal = host.signal() => return Ok(Ended::Signal(signal)),
            compared = at_start::check(&parts.member) => compared.map_err(Failure::Inconsistent)?,
        }
    }
    let Assembled { driver, writer, committer, snapshot_workers, compactor, fanout, lessor, .. } = parts;
    let SnapshotWorkers { copier, installer, snapshot_sender, entry_reader } = snapshot_workers;
    let disk = writer.disk().clone();
    let give_way: fn() = H::give_way;
    let installing = async move {
        give_way();
        installer.run().await;
    };
    let (writer, written) = with_end(writer.run());
    host.run_log_writer("detcd-wal", writer).map_err(Failure::Process)?;
    let writing =
        [written, run_to_end(host, "detcd-store", committer.run())?, run_to_end(host, "detcd-install", installing)?];
    // These end with those who ask them, and have nothing to bring to an end.
    host.run_blocking("detcd-copy", copier.run()).map_err(Failure::Process)?;
    host.run_blocking("detcd-receiver", receiver.run()).map_err(Failure::Process)?;
    host.run_blocking("detcd-wal-read", entry_reader.run()).map_err(Failure::Process)?;
    let driver = host.run_driver(driver.run());
    tokio::spawn(compactor.run());
    tokio::spawn(snapshot_sender.run());
    tokio::spawn(fanout.run());
    // Ends by itself once the driver is gone.
    tokio::spawn(lessor.run());
    let engine = Engine { driver, faults: parts.faults, stop: parts.stop };
    let ended = serve(&parts.member, engine, config, host).await;
    // The driver is gone, and with it the other ends of their queues.
    for part in writing {
        let _ = part.await;
    }
    if let Ok(Ended::Signal(_)) = ended {
        let (store, data) = (parts.member.store().clone(), config.data.clone());
        let _ = run_to_end(host, "detcd-index", async move { save_at_stop(&disk, &store, &data).await })?.await;
    }
    drop(parts.claim);
    ended
}

/// Writes what speeds up the next start, and what etcd needs if the next start may be its own.
async fn save_at_stop<D: Disk, B: Backend>(disk: &D, store: &Store<B>, data: &Data) {
    if data.exports_on_stop || store.membership().downgrade().enabled {
        tracing::info!("exporting the store for etcd");
        match rollback::export(disk, &data.places, store.backend()).await {
            Ok(digest) => tracing::info!(rows = digest.rows, "exported the store; etcd can start on this directory"),
            Err(error) => {
                let hint = "remove the cause and run detcdutl export --in-place before you start etcd";
                tracing::error!(%error, hint, "failed to export the store for etcd");
            }
        }
    }
    store.save_index(disk, &data.places.key_index()).await;
}

/// Runs a part that blocks. What it answers with ends when the part does.
fn run_to_end<B: Backend>(
    host: &mut impl Host<B>,
    name: &str,
    part: impl Future<Output = ()> + Send + 'static,
) -> Result<oneshot::Receiver<()>, Failure> {
    let (part, ended) = with_end(part);
    host.run_blocking(name, part).map_err(Failure::Process)?;
    Ok(ended)
}

/// A part, and what ends when it does.
fn with_end(part: impl Future<Output = ()>) -> (impl Future<Output = ()>, oneshot::Receiver<()>) {
    let (running, ended) = oneshot::channel();
    let part = async move {
        let _running = running;
        part.await;
    };
    (part, ended)
}

/// From the first word to the others to the driver's end.
async fn serve<B: Backend, H: Host<B>>(
    member: &ServerContext<B>,
    mut engine: Engine,
    config: &Config,
    host: &mut H,
) -> Result<Ended<H::Signal>, Failure> {
    let client_urls: Vec<String> = config.urls.advertise_client.iter().map(ToString::to_string).collect();
    let publishing = publish::publish(member, &client_urls);
    tokio::pin!(publishing);
    if config.raft.initial_election_tick_advance {
        let (waiting, raft) = (member.clone(), config.raft.clone());
        tokio::spawn(async move { election::advance(&waiting, raft).await });
    }
    let (mut is_published, mut is_gone) = (false, false);
    let ended = loop {
        tokio::select! {
            biased;
            ended = &mut engine.driver => {
                is_gone = true;
                break ended_by_itself(ended);
            }
            Some(fault) = engine.faults.recv() => break Err(Failure::Fault(fault)),
            signal = host.signal() => break Ok(Ended::Signal(signal)),
            () = &mut publishing, if !is_published => {
                is_published = true;
                host.serve(member);
                look_after(member, config);
            }
        }
    };
    let is_graceful = matches!(ended, Ok(Ended::Signal(_)));
    if is_graceful {
        member.retire().await;
    }
    let mut last = Ok(());
    tokio::select! {
        biased;
        // First, so that clients are told to use other members before their streams end.
        () = host.drain() => {}
        () = end_requests(member, is_graceful) => {}
        // What clients still wait for will not come.
        ended = &mut engine.driver, if !is_gone => {
            is_gone = true;
            last = outcome(ended).map(drop);
        }
    }
    // If it still leads, there is no transferee, and the next leader may be its own next life.
    member.remember_leases().await;
    drop(engine.stop);
    if !is_gone {
        last = outcome(engine.driver.await).map(drop);
    }
    host.disconnect().await;
    ended.and_then(|ended| last.map(|()| ended))
}

/// Ends all streams at once, and returns when waiting longer for clients is pointless.
async fn end_requests<B: Backend>(member: &ServerContext<B>, is_graceful: bool) {
    member.driver().begin_shutdown();
    if is_graceful {
        // A client cannot retry a write whose outcome it does not know.
        let writes_finished = async {
            while 0 < member.counters().proposals_pending.load(Ordering::Relaxed) {
                tokio::time::sleep(WRITES_POLL).await;
            }
        };
        let _ = tokio::time::timeout(member.limits().timeout, writes_finished).await;
    }
    tokio::time::sleep(LAST_ANSWERS).await;
}

/// Begins what a member does for itself and its cluster once it serves.
fn look_after<B: Backend>(member: &ServerContext<B>, config: &Config) {
    if let Some(retention) = config.store.retention {
        tokio::spawn(auto_compact::run(member.clone(), retention));
    }
    if let Some(free_bytes) = config.store.defragment_free_bytes {
        tokio::spawn(first_defragment::run(member.clone(), free_bytes));
    }
    let Features { compares_data, compares_compactions, .. } = config.features;
    for (pause, comparison) in [(compares_data, Comparison::Data), (compares_compactions, Comparison::Compactions)] {
        if let Some(pause) = pause {
            tokio::spawn(periodic::run(member.clone(), comparison, pause));
        }
    }
    tokio::spawn(tenants::count(member.clone()));
}

fn outcome(ended: Result<Result<driver::Ended, Fault>, JoinError>) -> Result<driver::Ended, Failure> {
    ended.map_err(|error| Failure::Process(io::Error::other(error)))?.map_err(Failure::Fault)
}

/// What the driver's end means to its member, if nobody told it to end.
fn ended_by_itself<S>(ended: Result<Result<driver::Ended, Fault>, JoinError>) -> Result<Ended<S>, Failure> {
    match outcome(ended)? {
        driver::Ended::Removed => {
            tracing::warn!(error = "the member has been permanently removed from the cluster", "server error");
            tracing::warn!("the data-dir used by this member must be removed");
            Ok(Ended::Removed)
        }
        driver::Ended::Stopped => Err(Failure::Fault(Fault::Gone("the driver"))),
    }
}
