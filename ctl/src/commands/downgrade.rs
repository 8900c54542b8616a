//! `downgrade`.

use clap::Subcommand;
use detcd_proto::etcdserverpb as pb;
use pb::downgrade_request::DowngradeAction;

use super::Context;
use crate::failure::{Exit, Outcome};

/// Prepares the cluster for members of the version before its own.
#[derive(Subcommand)]
pub(super) enum Downgrade {
    /// Tells whether the cluster can go down to a version, such as 3.6.
    Validate { target: String },
    /// Begins a downgrade to that version.
    Enable { target: String },
    /// Calls it off.
    Cancel,
}

impl Downgrade {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let (action, version) = match self {
            Self::Validate { target } | Self::Enable { target } if target.is_empty() => {
                return Err(Exit::BAD_ARGUMENTS.because("target version not provided"));
            }
            Self::Validate { target } => (DowngradeAction::Validate, target),
            Self::Enable { target } => (DowngradeAction::Enable, target),
            Self::Cancel => (DowngradeAction::Cancel, String::new()),
        };
        let response = context.client().await?.call(pb::DowngradeRequest { action: action.into(), version }).await?;
        let line =
            format!("Downgrade {} success, cluster version {}", action.as_str_name().to_lowercase(), response.version);
        context.printer.answer().line(line).message(&response).print()
    }
}
