//! Runs the oracles common to all kinds of run, which check the clients' KV history against the replayed log.

use std::sync::MutexGuard;
use std::time::Duration;

use super::compactions::Compactions;
use super::replay::Replay;
use super::rows::Rows;
use super::{Violation, durability, linear, progress};
use crate::record::{History, Recorder};
use crate::scenario::options::Options;

/// Checks the KV history of a cluster with `members` members. Returns the history and the rows it was checked against.
/// `healed` is the event at which fault injection ended.
///
/// # Errors
/// The first violation.
pub fn check<'a>(
    options: &Options,
    recorder: &'a Recorder,
    replay_state: &Replay,
    members: usize,
    healed: u64,
) -> Result<(MutexGuard<'a, History>, Rows), Violation> {
    let rows = Rows::read(&replay_state.history)?;
    let retention = Duration::from_secs(options.kept_history_seconds());
    if !retention.is_zero() {
        recorder.record_compactions(replay_state.compactions());
    }
    let history = recorder.history();
    durability::check(&history, &rows)?;
    let compactions =
        Compactions::from_history(&history).with_periodic(retention, replay_state.compactions(), &history);
    linear::check(&history, &rows, &compactions, members)?;
    if options.member.retention_seconds > 0 {
        progress::check_auto_compaction(&compactions, &history, healed, options)?;
    }
    Ok((history, rows))
}
