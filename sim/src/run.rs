//! Executes one simulation run and returns its verdict.
//!
//! Every run has its own thread, because the standard library seeds its hash maps once per thread. A panic in the run
//! is reported as a violation.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use madsim::net::Config as NetConfig;
use madsim::runtime::Runtime;
use madsim::task::JoinHandle;

use crate::check::end_of_run::check_run;
use crate::check::quiet_period::QuietPeriod;
use crate::check::{Invariant, Violation};
use crate::clients::context::ClientContext;
use crate::clients::start::Clients;
use crate::cluster::members::Cluster;
use crate::fault_schedule::FaultSchedule;
use crate::machine::Machine;
use crate::mutants::Mutant;
use crate::options::Options;
use crate::record::{Recorder, Trace, TraceOutput};
use crate::world::World;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Verdict {
    pub seed: u64,
    /// The first invariant violation.
    pub violation: Option<Violation>,
    /// The hash of the trace.
    pub hash: u64,
    /// Number of completed operations.
    pub operations: usize,
    /// Duration in virtual seconds.
    pub seconds: u64,
}

/// XORed with a machine's seed to derive the seed for its crashes.
pub(crate) const CRASH_SEED_SALT: u64 = 0x6661_7465;
/// Virtual time after which a run is considered hung.
const TIME_LIMIT: Duration = Duration::from_secs(600);
/// How long operations on a single member may remain uncertain after healing. Longer than any of them waits.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Runs a simulation with these options.
#[must_use]
pub fn run(options: &Options, mutant: Option<Mutant>, output: TraceOutput) -> Verdict {
    run_into(options, mutant, &Trace::new(output), &Recorder::default())
}

/// Runs a simulation into the caller's trace and recorder, which remain available even if the run panics.
#[must_use]
pub fn run_into(options: &Options, mutant: Option<Mutant>, trace: &Trace, recorder: &Recorder) -> Verdict {
    let (options, seed) = (options.clone(), options.seed);
    let (run_trace, recorder) = (trace.clone(), recorder.clone());
    let mut verdict = run_on_thread(seed, move || async move {
        run_trace.log(|| format!("{options:?}"));
        let result = if options.kind.is_multi_member() {
            run_phases(Cluster::new(&options, mutant, &run_trace, &recorder), &options, &run_trace, &recorder).await
        } else {
            let machine = Machine::new(seed, seed ^ CRASH_SEED_SALT, run_trace.clone(), recorder.clone());
            run_phases(World::new(&options, machine, mutant), &options, &run_trace, &recorder).await
        };
        Verdict {
            seed,
            violation: result.err(),
            hash: 0,
            operations: recorder.completed_count(),
            seconds: madsim::time::TimeHandle::current().elapsed().as_secs(),
        }
    })
    .unwrap_or_else(|violation| Verdict { seed, violation: Some(violation), hash: 0, operations: 0, seconds: 0 });
    verdict.hash = trace.hash();
    verdict
}

/// Runs a simulation on a dedicated thread. A panic is reported as an assertion violation.
pub(crate) fn run_on_thread<T, F>(seed: u64, make_future: impl FnOnce() -> F + Send + 'static) -> Result<T, Violation>
where
    T: Send + 'static,
    F: Future<Output = T>,
{
    let simulate = move || {
        let net =
            NetConfig { packet_loss_rate: 0.0, send_latency: Duration::from_micros(50)..Duration::from_micros(800) };
        let mut runtime = Runtime::with_seed_and_config(seed, madsim::Config { net, ..madsim::Config::default() });
        runtime.set_time_limit(TIME_LIMIT);
        let output = runtime.block_on(make_future());
        kill_tasks(&runtime);
        output
    };
    let thread = std::thread::Builder::new().name(format!("run {seed}"));
    let thread = thread.spawn(|| catch_unwind(AssertUnwindSafe(simulate)));
    let result = thread.expect("failed to spawn the run thread").join().expect("the run thread catches panics");
    result.map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Violation::new(Invariant::Assertion, text.unwrap_or_else(|| "panic without a message".to_owned()))
    })
}

/// Drops the tasks of all members and clients. A suspended madsim task owns itself, so each run would otherwise leak
/// several megabytes. A run that panics skips this and does leak.
fn kill_tasks(runtime: &Runtime) {
    let handle = runtime.handle();
    for node in handle.metrics().num_tasks_by_node().into_keys() {
        handle.kill(node);
    }
    runtime.block_on(async { tokio::time::sleep(Duration::from_millis(1)).await });
}

/// The supervised members of a run: a single member ([`World`]) or a [`Cluster`].
pub(crate) trait Members {
    fn worlds(&self) -> &[World];

    /// Starts the tasks that transfer leadership and change the membership.
    fn start_operators(&self, _context: &ClientContext) -> Vec<JoinHandle<()>> {
        Vec::new()
    }

    /// Starts the members and runs the fault injection phase.
    async fn inject_faults(&mut self, options: &Options) -> Result<(), Violation>;

    /// Waits until every member that should serve does, and faults can no longer leave an operation uncertain.
    async fn heal(&mut self, context: &ClientContext) -> Result<QuietPeriod, Violation>;

    /// Supervises the members for this many whole seconds.
    async fn run_for(&mut self, duration: Duration) -> Result<(), Violation>;

    /// Waits for the clients to finish.
    async fn wait_for(&mut self, work: impl Future<Output = ()> + Send + 'static) -> Result<(), Violation>;

    /// Shuts the members down gracefully.
    async fn stop(&mut self) -> Result<(), Violation>;
}

/// Runs all phases, from the first start to the oracle checks.
async fn run_phases(
    mut members: impl Members,
    options: &Options,
    trace: &Trace,
    recorder: &Recorder,
) -> Result<(), Violation> {
    let context = ClientContext::new(options, members.worlds(), trace, recorder);
    let clients = Clients::start(&context, || members.start_operators(&context));
    members.inject_faults(options).await?;
    trace.log(|| "healed".to_owned());
    let quiet = members.heal(&context).await?;
    members.run_for(Duration::from_secs(options.quiet_seconds)).await?;
    members.wait_for(clients.stop()).await?;
    stop_and_check(&mut members, &context, &quiet).await
}

/// Shuts the members down gracefully and runs all oracles. All writes must have stopped.
pub(crate) async fn stop_and_check(
    members: &mut impl Members,
    context: &ClientContext,
    quiet: &QuietPeriod,
) -> Result<(), Violation> {
    // Capture the lease history now: once members stop, there may be no leader left to expire a lease.
    let mut leases = context.leases.history();
    if let Some(ledger) = members.worlds()[0].ledger() {
        (leases.serving_spans, leases.is_multi_member) = (ledger.leader_spans(), true);
    }
    members.stop().await?;
    for world in members.worlds() {
        trace_final_state(world.machine(), &context.trace);
    }
    check_run(context, members.worlds(), &leases, quiet)
}

/// Adds a checksum of the machine's final contents to the trace, as a proxy for every byte written during the run.
fn trace_final_state(machine: &Machine, trace: &Trace) {
    let inner = machine.lock();
    let mut crc = 0;
    for (key, value) in inner.tables().values().flatten() {
        crc = crc32c::crc32c_append(crc32c::crc32c_append(crc, key), value);
    }
    for bytes in inner.image.contents() {
        crc = crc32c::crc32c_append(crc, bytes);
    }
    trace.log_values(&[u64::from(crc)], || format!("final state: {crc:08x}"));
}

impl Members for World {
    fn worlds(&self) -> &[World] {
        std::slice::from_ref(self)
    }

    async fn inject_faults(&mut self, options: &Options) -> Result<(), Violation> {
        let faults = FaultSchedule::new(options.faults.clone(), options.seed, options.fault_seconds, self);
        faults.run(self).await?;
        self.machine().clear_faults();
        Ok(())
    }

    async fn heal(&mut self, context: &ClientContext) -> Result<QuietPeriod, Violation> {
        self.recover().await?;
        tokio::time::sleep(context.options.faults.slowest_call() + SETTLE_TIME).await;
        Ok(QuietPeriod::starting_at(context.recorder.begin()))
    }

    async fn run_for(&mut self, duration: Duration) -> Result<(), Violation> {
        for _ in 0..duration.as_secs() {
            self.wait_for_event(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    async fn wait_for(&mut self, work: impl Future<Output = ()> + Send + 'static) -> Result<(), Violation> {
        work.await;
        Ok(())
    }

    async fn stop(&mut self) -> Result<(), Violation> {
        Self::stop(self).await
    }
}
