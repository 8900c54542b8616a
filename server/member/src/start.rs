//! One start of a member: admission, boot and repair, the wiring, and the workers that run beside its lifecycle.

use std::io;
use std::sync::Arc;

use detcd_config::Config;
use detcd_core::ids::MemberId;
use detcd_core::integrity::RepairLimit;
use detcd_core::mvcc::index::IndexLoader;
use detcd_core::raft;
use detcd_io::boot::execute::{BootConfig, BootError, Booted};
use detcd_io::boot::machine::Machine;
use detcd_io::boot::refusal::StartRefusal;
use detcd_io::driver::Peers;
use detcd_io::entropy::Entropy;
use detcd_io::fault::Fault;
use detcd_io::memory::MemoryBudget;
use detcd_io::peer::limits::{ByteLimits, IN_FLIGHT_MESSAGES_MAX};
use detcd_io::peer::snapshot_receiver::receiver;
use detcd_io::peer::{Directory, Inbox, Incoming, Peer, inbox_with_budget};
use detcd_io::repair::{RepairConfig, boot_with_repair};
use detcd_io::store::backend::Backend;
use detcd_services::auto_cluster::{Agent, delay_readiness};
use detcd_services::context::{Network, ServerContext};
use detcd_services::credentials::passwords::{Lane, Verify, verify};
use detcd_services::task;

use crate::backup::Backup;
use crate::compose::{Dependencies, assemble, lease_settings};
use crate::host::{BootStage, Host, PeerEndpoint, Runtime};
use crate::initial_peers;
use crate::lifecycle::{ExitReason, Failure, run_member};

/// The inputs of one start, besides the configuration.
pub struct Start<B> {
    pub boot: BootConfig,
    /// Present with `--auto-cluster`. The host routes its peers' polls to it.
    pub agent: Option<Arc<Agent<B>>>,
    pub backup: Option<Backup>,
    pub repair_limit: RepairLimit,
    /// Why the previous start in this process stopped.
    pub corruption: Option<Fault>,
    pub entropy: Entropy,
    /// Seeds the request IDs.
    pub wall_millis: u64,
}

/// How a start ended, unless it failed.
#[derive(Debug)]
pub enum Stopped<S> {
    Exited(ExitReason<S>),
    /// This signal arrived during the boot.
    Interrupted(S),
    /// The member found corruption in its store.
    ForRepair(Fault),
    /// The member has received a snapshot whose key index does not fit beside the old one.
    ForReload,
    /// The WAL cannot be repaired, and the others have a quorum that can admit the member under a new ID.
    ForRejoin,
    /// A recovery from quorum loss has begun.
    ForFence,
}

#[must_use]
pub fn boot_config(config: &Config, machine: Machine) -> BootConfig {
    BootConfig {
        paths: config.data.paths.clone(),
        linking: config.data.linking,
        options: config.start_options.clone(),
        machine,
        segment_bytes: config.data.wal_segment_bytes,
        raft: raft_config(config),
        leases: lease_settings(config),
        index_batch_rows_max: IndexLoader::ROWS_MAX,
    }
}

fn raft_config(config: &Config) -> raft::Config {
    let ticks = u32::try_from(config.raft.election_ticks).unwrap_or(u32::MAX / 2);
    let election = raft::Delay::between(ticks, ticks * 2 - 1);
    let in_flight_bytes_max = ByteLimits::window(&config.limits.memory) as u64;
    let limits =
        raft::Limits { in_flight_messages_max: IN_FLIGHT_MESSAGES_MAX, in_flight_bytes_max, ..raft::Limits::DEFAULT };
    raft::Config { election, pre_vote: config.raft.pre_vote, limits, ..raft::Config::new(MemberId(0)) }
}

/// Boots a member, and runs it until it stops.
///
/// # Errors
/// A failure that a restart in this process would not cure.
pub async fn run<H: Host>(
    config: &Config,
    mut host: H,
    mut start: Start<H::Backend>,
) -> Result<Stopped<H::Signal>, Failure> {
    let booted = tokio::select! {
        biased;
        signal = host.interrupted() => return Ok(Stopped::Interrupted(signal)),
        booted = Box::pin(boot(&host, &mut start)) => booted,
    };
    if start.agent.is_some() && matches!(booted, Err(BootError::Refused(StartRefusal::Removed))) {
        return Ok(Stopped::Exited(ExitReason::Removed));
    }
    if matches!(booted, Err(BootError::Fault(Fault::Fenced))) {
        return Ok(Stopped::ForFence);
    }
    if let (Some(agent), Err(error)) = (&start.agent, &booted)
        && error.needs_new_wal()
    {
        tracing::error!(%error, "cannot repair the WAL; joining under a new ID if the others have a leader");
        let can_rejoin = tokio::select! {
            biased;
            signal = host.interrupted() => return Ok(Stopped::Interrupted(signal)),
            has_quorum = agent.others_have_quorum() => has_quorum,
        };
        if can_rejoin {
            return Ok(Stopped::ForRejoin);
        }
    }
    let booted = booted.map_err(Failure::Boot)?;
    if let Some(signal) = host.handle_signals() {
        return Ok(Stopped::Interrupted(signal));
    }
    let is_read_only = booted.is_read_only;
    match Box::pin(assemble_and_run(config, host, start, booted)).await {
        // A read-only member has already found that it cannot repair its store.
        Err(Failure::Fault(fault)) if fault.is_store_corrupt() && !is_read_only => Ok(Stopped::ForRepair(fault)),
        Err(Failure::Fault(Fault::NeedsReload)) => Ok(Stopped::ForReload),
        Err(Failure::Fault(Fault::Fenced)) => Ok(Stopped::ForFence),
        result => result.map(Stopped::Exited),
    }
}

async fn boot<H: Host>(host: &H, start: &mut Start<H::Backend>) -> Result<Booted<H::Disk, H::Backend>, BootError> {
    let disk = host.disk();
    if let Some(agent) = &start.agent {
        tokio::select! {
            biased;
            result = agent.admit(&disk, &mut start.boot, |directory| host.open_store(directory)) => result?,
            never = host.during(BootStage::Admission) => match never {},
        }
    }
    let repair = RepairConfig {
        source: host.store_source(),
        limit: start.repair_limit,
        can_rejoin: start.agent.is_some(),
        found: start.corruption.take(),
    };
    let fenced = async {
        start.agent.as_ref()?.fenced().await;
        Some(())
    };
    let mut booted = tokio::select! {
        biased;
        // Polled first, because the boot may never yield.
        never = host.during(BootStage::Loading(&start.boot)) => match never {},
        // A repair waits for a quorum that may be lost.
        Some(()) = fenced => return Err(Fault::Fenced.into()),
        result = boot_with_repair(&disk, &start.boot, |directory| host.open_store(directory), repair) => result?,
    };
    host.on_booted(&booted);
    if let Some(agent) = &start.agent {
        agent.on_booted(&disk, &start.boot).await?;
    }
    initial_peers::save_or_restore(&mut booted, &start.boot.paths).await;
    Ok(booted)
}

async fn assemble_and_run<H: Host>(
    config: &Config,
    mut host: H,
    start: Start<H::Backend>,
    booted: Booted<H::Disk, H::Backend>,
) -> Result<ExitReason<H::Signal>, Failure> {
    let Start { agent, backup, mut entropy, wall_millis, .. } = start;
    let disk = host.disk();
    let backup_rng = Entropy::from_bytes(entropy.bytes());
    let memory = MemoryBudget::new(config.limits.memory);
    let (inbox, arrivals) = inbox_with_budget(memory.clone());
    let (receiver, snapshots) = receiver(disk.clone(), &config.data.paths.snap());
    let directory =
        Directory::new(booted.metadata.cluster, booted.metadata.member).with_forced_out(booted.forced_out.clone());
    let endpoint =
        PeerEndpoint { directory: directory.clone(), inbox: inbox.clone(), snapshots, store: booted.store.clone() };
    let Network { transport, forward } = host.connect(endpoint);
    let initial_peers =
        booted.existing_members.iter().map(|other| Peer { id: other.id, urls: other.peer_urls.clone() }).collect();
    let peers = Peers { transport, inbox: arrivals, directory, initial_peers };
    let mut parts = assemble(booted, config, Dependencies { entropy, wall_millis, peers, forward, memory });
    if let Some(agent) = agent {
        spawn_agent(agent, &parts.member, inbox);
    }
    let mut runtime = host.attach(&mut parts).await.map_err(Failure::Process)?;
    spawn_password_workers(&mut runtime, &parts.member).map_err(Failure::Process)?;
    let backup = backup.map(|backup| backup.spawn(&mut runtime, &parts.member, disk, &config.data.paths, backup_rng));
    let backup_done = backup.transpose().map_err(Failure::Process)?;
    let reason = run_member(parts, receiver, config, &mut runtime).await?;
    if let Some(done) = backup_done {
        let _ = done.await;
    }
    Ok(reason)
}

fn spawn_agent<B: Backend>(agent: Arc<Agent<B>>, member: &ServerContext<B>, inbox: Inbox) {
    delay_readiness(member.clone());
    let member = member.clone();
    task::spawn(async move {
        tokio::select! {
            biased;
            () = agent.fenced() => drop(member.fail(Fault::Fenced)),
            witness = agent.supervise(member.clone()) => if let Some(by) = witness {
                let _ = inbox.deliver(Incoming::Removed { by }).await;
            }
        }
    });
}

/// Starts the password hashing threads: one per two CPUs, plus one for suspected brute-force attempts.
///
/// Only the guesses run at a low priority. Valid logins would otherwise time out on a saturated CPU.
fn spawn_password_workers<B: Backend, R: Runtime<B>>(runtime: &mut R, member: &ServerContext<B>) -> io::Result<()> {
    let worker = |lane: Lane, verify: Verify| {
        let passwords = member.auth().passwords().clone();
        let driver = member.driver().clone();
        async move { passwords.run_worker(lane, verify, driver.stopped()).await }
    };
    for _ in 0..R::cpus().div_ceil(2) {
        runtime.run_blocking("detcd-password", worker(Lane::Normal, verify))?;
    }
    // On a busy machine, a hash at idle priority can take many seconds.
    let verify_when_idle: Verify = |password, hash| R::when_idle(|| verify(password, hash));
    runtime.run_detached("detcd-password", worker(Lane::LowPriority, verify_when_idle))
}
