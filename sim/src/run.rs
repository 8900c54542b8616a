//! Executes one simulation run and returns its verdict.
//!
//! Every run has its own thread, because the standard library seeds its hash maps once per thread. A panic in the run
//! is reported as a violation.

use std::collections::BTreeSet;
use std::time::Duration;

use detcd_io::marks::{self, Mark};

use crate::check::Violation;
use crate::clients::start::Clients;
use crate::cluster::members::Cluster;
use crate::machine::Machine;
use crate::member::world::World;
use crate::mutants::Mutant;
use crate::record::{Recorder, Trace, TraceOutput};
use crate::scenario::options::Options;
use crate::supervise::{CRASH_SEED_SALT, Members, client_context, run_on_thread, stop_and_check};

/// The result of a run.
#[derive(Clone, Debug, Default)]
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
    /// The coverage marks that the run reached.
    pub marks: BTreeSet<Mark>,
}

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
            marks: marks::reached(),
        }
    })
    .unwrap_or_else(|violation| Verdict { seed, violation: Some(violation), ..Verdict::default() });
    verdict.hash = trace.hash();
    verdict
}

/// Runs all phases, from the first start to the oracle checks.
async fn run_phases(
    mut members: impl Members,
    options: &Options,
    trace: &Trace,
    recorder: &Recorder,
) -> Result<(), Violation> {
    let context = client_context(options, members.worlds(), trace, recorder);
    let clients = Clients::start(&context, || members.start_operators(&context));
    members.inject_faults(options).await?;
    trace.log(|| "healed".to_owned());
    let quiet = members.heal(&context).await?;
    members.run_for(Duration::from_secs(options.quiet_seconds)).await?;
    members.wait_for(clients.stop()).await?;
    stop_and_check(&mut members, &context, &quiet).await?;
    members.inject_disaster(options).await
}
