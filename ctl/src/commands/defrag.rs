//! The `defrag` command.

use std::time::Instant;

use clap::Args;
use detcd_proto::etcdserverpb as pb;

use super::Context;
use crate::failure::{Exit, Failure, Outcome};
use crate::output::print_line;
use crate::output::progress::Progress;
use crate::text;

/// Defragments members one at a time, to reclaim the disk space freed by compaction.
#[derive(Args)]
pub(super) struct Defrag {
    /// Uses all cluster members instead of only --endpoints.
    #[arg(long)]
    cluster: bool,
}

impl Defrag {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let mut outcome = Ok(());
        for endpoint in context.endpoints(self.cluster).await? {
            let client = context.client_for(&endpoint).await?;
            let started = Instant::now();
            let result = Progress::new("defragmenting").during(client.call(pb::DefragmentRequest {})).await;
            let details = format!("etcd member[{}]. took {}", endpoint.name, text::duration(started.elapsed()));
            match result {
                Ok(_) => print_line(format!("Finished defragmenting {details}"))?,
                Err(error) => {
                    Failure::from(error).context(format!("Failed to defragment {details}.")).report();
                    outcome = Err(Exit::ERROR.silent());
                }
            }
        }
        outcome
    }
}
