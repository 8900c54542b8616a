//! The `compaction` command.

use clap::Args;
use detcd_proto::etcdserverpb as pb;

use super::Context;
use crate::failure::{Exit, Outcome};
use crate::output::print_line;

/// Discards the key history before a revision.
#[derive(Args)]
pub(super) struct Compaction {
    /// The oldest revision that remains readable.
    revision: String,
    /// Waits until the member has physically removed the old revisions.
    #[arg(long)]
    physical: bool,
}

impl Compaction {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let revision = self.revision.trim().parse().map_err(|_| {
            let failure = Exit::ERROR.with_message(format!("invalid revision {:?}", self.revision));
            failure.hint("detcdctl endpoint status -w fields shows the current revision")
        })?;
        context.client().await?.call(pb::CompactionRequest { revision, physical: self.physical }).await?;
        print_line(format!("compacted revision {revision}"))
    }
}
