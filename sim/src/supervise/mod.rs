//! Runs members on a simulated runtime, and checks them at the end. Shared by all kinds of run.

pub(crate) mod end_of_run;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use madsim::net::Config as NetConfig;
use madsim::runtime::Runtime;
use madsim::task::JoinHandle;

use crate::check::quiet_period::QuietPeriod;
use crate::check::{Invariant, Violation};
use crate::clients::context::ClientContext;
use crate::machine::Machine;
use crate::member::fault_schedule::FaultSchedule;
use crate::member::world::World;
use crate::record::{Recorder, Trace};
use crate::scenario::options::Options;
use crate::supervise::end_of_run::check_run;

/// XORed with a machine's seed to derive the seed for its crashes.
pub(crate) const CRASH_SEED_SALT: u64 = 0x6661_7465;

/// Virtual time after which a run is considered hung.
const TIME_LIMIT: Duration = Duration::from_secs(600);

/// How long operations on a single member may remain uncertain after healing. Longer than any of them waits.
const SETTLE_TIME: Duration = Duration::from_secs(2);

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

    /// Injects faults that lose data. Called after the data has been checked.
    async fn inject_disaster(&mut self, _options: &Options) -> Result<(), Violation> {
        Ok(())
    }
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

/// Creates the context for clients of `members`.
pub(crate) fn client_context(
    options: &Options,
    members: &[World],
    trace: &Trace,
    recorder: &Recorder,
) -> Arc<ClientContext> {
    let endpoints: Vec<_> = members.iter().map(World::endpoints).collect();
    ClientContext::new(options, &endpoints, &members[0].leases, trace, recorder)
}
