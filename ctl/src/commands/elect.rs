//! The `elect` command.

use bytes::Bytes;
use clap::Args;
use detcd_proto::etcdserverpb as pb;
use pb::range_request::{SortOrder, SortTarget};

use super::lock::{LockRequest, SESSION_TTL};
use super::process::Interrupt;
use super::{Context, get};
use crate::client::keys::{prefix_range, revision};
use crate::client::watcher::Watcher;
use crate::command_line::RawArg;
use crate::failure::{Exit, Outcome};

/// Campaigns in an election and holds leadership until Ctrl-C, or observes the election.
#[derive(Args)]
pub(super) struct Elect {
    /// Name of the election.
    name: RawArg,
    /// The value that observers see while this candidate is the leader.
    proposal: Option<RawArg>,
    /// Observes the election and prints each leader, without campaigning.
    #[arg(short, long)]
    listen: bool,
}

impl Elect {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let name = self.name.0;
        match (self.proposal, self.listen) {
            (None, false) => Err(Exit::BAD_ARGUMENTS.with_message("no proposal argument but -l not set")),
            (Some(_), true) => Err(Exit::BAD_ARGUMENTS.with_message("proposal given but -l is set")),
            (Some(RawArg(value)), false) => {
                LockRequest {
                    name,
                    value,
                    ttl: SESSION_TTL,
                    program: Vec::new(),
                    expired_message: "elect: session expired",
                }
                .run(context)
                .await
            }
            (None, true) => {
                let mut interrupt = Interrupt::listen()?;
                tokio::select! {
                    failed = observe(context, &name) => failed,
                    () = interrupt.wait() => Ok(()),
                }
            }
        }
    }
}

/// Prints each new leader, which is the election's oldest key. Watches all candidates, so that even a brief leadership
/// is reported.
async fn observe(context: &Context, name: &Bytes) -> Outcome {
    let client = context.client().await?;
    let prefix = [name, &b"/"[..]].concat();
    let (key, range_end) = prefix_range(&prefix);
    let (sort_target, sort_order) = (SortTarget::Create.into(), SortOrder::Ascend.into());
    let response = client
        .call_no_default_timeout(pb::RangeRequest { key, range_end, sort_target, sort_order, ..Default::default() })
        .await?;
    let print = |revision, leader| {
        let header = response.header.map(|header| pb::ResponseHeader { revision, ..header });
        get::print(context.printer, &pb::RangeResponse { header, kvs: vec![leader], ..Default::default() })
    };
    let mut queue = response.kvs;
    let start_revision = revision(response.header);
    queue.first().map_or(Ok(()), |leader| print(start_revision, leader.clone()))?;
    let mut watcher = Watcher::for_prefix(&client, &prefix, start_revision + 1);
    loop {
        let changes: Vec<_> = watcher.events().await?.into_iter().filter_map(|event| event.kv).collect();
        for batch in changes.chunk_by(|left, right| left.mod_revision == right.mod_revision) {
            let previous_leader = queue.first().cloned();
            queue.retain(|candidate| batch.iter().all(|changed| changed.key != candidate.key));
            // A deleted key has version 0.
            queue.extend(batch.iter().filter(|changed| changed.version > 0).cloned());
            queue.sort_by_key(|candidate| candidate.create_revision);
            if let Some(leader) = queue.first().filter(|leader| previous_leader.as_ref() != Some(leader)) {
                print(batch[0].mod_revision, leader.clone())?;
            }
        }
    }
}
