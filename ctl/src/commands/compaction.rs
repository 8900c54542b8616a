//! `compaction`.

use clap::Args;
use detcd_proto::etcdserverpb as pb;

use super::Context;
use crate::failure::{Exit, Outcome};
use crate::output::print_line;

/// Gives up the history before a revision.
#[derive(Args)]
pub(super) struct Compaction {
    /// The oldest revision that can still be read afterwards.
    revision: String,
    /// Waits until the member has removed the old rows.
    #[arg(long)]
    physical: bool,
}

impl Compaction {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let revision = self.revision.trim().parse().map_err(|_| {
            let failure = Exit::ERROR.because(format!("{:?} is no revision", self.revision));
            failure.hint("detcdctl endpoint status -w fields shows the newest")
        })?;
        context.client().await?.call(pb::CompactionRequest { revision, physical: self.physical }).await?;
        print_line(format!("compacted revision {revision}"))
    }
}
