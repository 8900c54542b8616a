//! Runs all end-of-run oracles, both per member and across the cluster.

use std::time::Duration;

use super::consensus::Ledger;
use super::quiet_period::QuietPeriod;
use super::quota::{self, Quotas};
use super::replay::{self, has_log};
use super::rights::{self, Grounds};
use super::{Violation, archive, bounds, heard, latency, lease, lease_headers, locks, memory, progress, watch};
use crate::clients::context::ClientContext;
use crate::leases::LeaseHistory;
use crate::machine::Machine;
use crate::world::World;

/// Runs all oracles on the final state of a run. The members have converged: each store is at the same log index or
/// slightly behind.
///
/// # Errors
/// The first violation.
pub(crate) fn judge(
    context: &ClientContext,
    worlds: &[World],
    leases: &LeaseHistory,
    quiet: &QuietPeriod,
) -> Result<(), Violation> {
    let ClientContext { options, recorder, watches, .. } = context;
    let ledger = worlds[0].ledger();
    let used: Vec<&World> =
        worlds.iter().filter(|world| world.is_wanted() || has_log(world.machine(), world.log_dir())).collect();
    let snapshots = archive::read(&context.snapshots.taken())?;
    let machines: Vec<&Machine> = used.iter().map(|world| world.machine()).collect();
    let log = match ledger {
        None => replay::whole_log(machines[0], worlds[0].log_dir())?,
        Some(ledger) => ledger.committed(),
    };
    let replayed = replay::replay(&machines, &log, &snapshots)?;
    let members = ledger.map_or(1, Ledger::members);
    let (history, rows) = heard::check(options, recorder, &replayed, (members, quiet.healed))?;
    if let (Some(users), Some(ledger)) = (options.users(), ledger) {
        let (carried, progress) = (&replayed.carried, &ledger.progress());
        let grounds = Grounds { log: &log, carried, rows: &rows, progress };
        rights::check(&grounds, &history, |client| users.name_of(client))?;
    }
    lease_headers::check(&history.lease_writes, &log, &replayed.carried)?;
    locks::check(&history)?;
    let quotas: Vec<u64> = worlds.iter().map(|world| world.options.member.quota_bytes).collect();
    if quotas.iter().any(|bytes| *bytes > 0) {
        let place_of = |id| ledger.map_or(Some(0), |ledger| ledger.place_of(id));
        quota::check(&history, &replayed.raised, &Quotas { bytes: &quotas, place_of: &place_of })?;
    }
    replayed.stores.clone()?;
    used.iter().try_for_each(|world| replay::check_log(world.machine(), world.log_dir(), &log))?;
    archive::check(&snapshots, &replayed.history)?;
    let end = leases.lives.last().map_or(Duration::ZERO, |life| life.1);
    let foremost = machines.iter().max_by_key(|machine| replay::applied(machine));
    lease::check(leases, foremost.expect("there is a member").look().tables(), &rows, end)?;
    watch::check(watches, &rows, replayed.compactions(), options.watch.limits.fragment_bytes)?;
    used.iter().try_for_each(|world| bounds::check(&world.options, &world.fullest(), &rows))?;
    used.iter().try_for_each(|world| memory::check(&options.memory_shares(), world.fullest().overdraft, &history))?;
    progress::check(&history, quiet)?;
    latency::watchers(options, watches, &history, quiet)?;
    if options.users().is_some() && quiet.laggard.is_some() {
        // A client that is rejected after a permission change retries on the next member, so its latency may include
        // the slow member's.
        return Ok(());
    }
    latency::check(&history, quiet)?;
    latency::holders(leases, history.sent_at(quiet.healed), quiet)
}
