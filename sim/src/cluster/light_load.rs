//! A member gets five puts per second and then loses power. It defers its store commits, but must still be able to
//! prove that its WAL was synced.

use std::time::Duration;

use detcd_io::store::buckets::APPLIED_INDEX;
use detcd_proto::etcdserverpb as pb;

use super::liveness::{DEADLINE, Run, options};
use crate::check::Violation;
use crate::check::availability::require;
use crate::machine::Crash;
use crate::machine::store::meta_u64;
use crate::random::rng_for;
use crate::record::TraceOutput;
use crate::scenario::options::{Features, Options};
use crate::supervise::{Members as _, run_on_thread};

const PUT_INTERVAL: Duration = Duration::from_millis(200);
/// Longer than a commit is deferred.
const REST: Duration = Duration::from_secs(4);

/// # Errors
/// The store was committed too early or too late, or the watermark on disk lacks a write.
pub fn run_scenario(seed: u64) -> Result<(), Violation> {
    run_on_thread(seed, move || async move {
        // Some seeds would have a continuous backup, which requests commits.
        let options = Options { features: Features::default(), ..options(seed, 1) };
        let mut run = Run::start(options, rng_for(seed, "load"), None, TraceOutput::Discard).await?;
        run.cluster.run_for(REST).await?;

        let applied = write(&mut run, "rested").await?;
        require(stored(&run) < applied, || "the store was committed under a light load".to_owned())?;
        run.cluster.run_for(REST).await?;
        require(stored(&run) == applied, || "the store was not committed after a rest".to_owned())?;

        let applied = write(&mut run, "flushed").await?;
        let (member, _) = run.cluster.net.server_at(0).expect("the member runs");
        tokio::spawn(async move { member.driver().flush().await });
        run.cluster.run_for(PUT_INTERVAL).await?;
        require(stored(&run) == applied, || "a requested commit was deferred".to_owned())?;

        let applied = write(&mut run, "cut").await?;
        let world = &mut run.cluster.worlds[0];
        world.crash(Crash::PowerCut).await;
        let proven = world.machine().watermark(world.wal_dir()).map_or(0, |watermark| watermark.last.0);
        require(applied <= proven, || format!("the watermark proves only entry {proven} of {applied}"))
    })?
}

/// Sends five puts, and returns the applied index.
async fn write(run: &mut Run, prefix: &str) -> Result<u64, Violation> {
    let client = run.client(0, vec![0]);
    for number in 0..5 {
        let put = pb::PutRequest { key: format!("{prefix}{number}").into(), ..Default::default() };
        client.call(Some(put), DEADLINE).await.expect("no fault is injected");
        run.cluster.run_for(PUT_INTERVAL).await?;
    }
    let (member, _) = run.cluster.net.server_at(0).expect("the member runs");
    Ok(member.driver().state().applied().0)
}

/// The applied index in the store's file.
fn stored(run: &Run) -> u64 {
    meta_u64(run.cluster.worlds[0].machine().lock().tables(), APPLIED_INDEX)
}
