//! Automatic compaction. The schedule is in [`detcd_core::mvcc::auto_compact`]; this module supplies the clock and
//! proposes the compactions.

use std::time::Duration;

use detcd_core::mvcc::auto_compact::{AutoCompaction, Retention};
use detcd_core::reply::Rejected;
use detcd_io::clock::Instant;
use detcd_io::codec::entry::Field;
use detcd_io::mutants::mutated;
use detcd_io::store::backend::Backend;
use detcd_proto::etcdserverpb as pb;

use crate::context::ServerContext;
use crate::proposals::Proposer;
use crate::request::caller::Caller;

/// Compacts until the member stops.
pub async fn run<B: Backend>(member: ServerContext<B>, retention: Retention) {
    let started = Instant::now();
    let now = || u64::try_from((Instant::now() - started).as_millis()).unwrap_or(u64::MAX);
    let mut schedule = AutoCompaction::new(retention, now(), member.store().current());
    loop {
        tokio::select! {
            biased;
            () = member.driver().stopped() => return,
            () = tokio::time::sleep(Duration::from_millis(schedule.poll_interval())) => {}
        }
        let is_leader = member.driver().state().is_leader();
        let current = member.store().current();
        let Some(mut revision) = schedule.due(now(), current, is_leader) else { continue };
        if mutated!(OldKept) {
            schedule.on_compacted(now(), revision);
            continue;
        }
        if mutated!(YoungCompacted) {
            revision = current;
        }
        tracing::info!(revision, ?retention, "starting auto compaction");
        let request = pb::CompactionRequest { revision, physical: false };
        match Proposer::new(&member)
            .propose(&Caller::MEMBER, Field::Compaction, &request)
            .await
            .map(|response| response.reply)
        {
            Ok(Ok(_) | Err(Rejected::Compacted)) => {
                schedule.on_compacted(now(), revision);
                tracing::info!(revision, "completed auto compaction");
            }
            Ok(Err(reason)) => tracing::warn!(revision, ?reason, "failed auto compaction"),
            Err(status) => tracing::warn!(revision, %status, "failed auto compaction"),
        }
    }
}
