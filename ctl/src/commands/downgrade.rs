//! The `downgrade` command.

use clap::Subcommand;
use detcd_proto::etcdserverpb as pb;
use pb::downgrade_request::DowngradeAction;

use super::Context;
use crate::failure::{Exit, Outcome};

/// Prepares the cluster for a downgrade to the previous minor version.
#[derive(Subcommand)]
pub(super) enum Downgrade {
    /// Checks whether the cluster can be downgraded to a version, such as 3.6.
    Validate { target: String },
    /// Starts a downgrade to the target version.
    Enable { target: String },
    /// Cancels a downgrade in progress.
    Cancel,
}

impl Downgrade {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let (action, version) = match self {
            Self::Validate { target } | Self::Enable { target } if target.is_empty() => {
                return Err(Exit::BAD_ARGUMENTS.with_message("target version not provided"));
            }
            Self::Validate { target } => (DowngradeAction::Validate, target),
            Self::Enable { target } => (DowngradeAction::Enable, target),
            Self::Cancel => (DowngradeAction::Cancel, String::new()),
        };
        let response = context.client().await?.call(pb::DowngradeRequest { action: action.into(), version }).await?;
        let line =
            format!("Downgrade {} success, cluster version {}", action.as_str_name().to_lowercase(), response.version);
        context.printer.output().line(line).message(&response).print()
    }
}
