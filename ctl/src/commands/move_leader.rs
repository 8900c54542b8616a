//! The `move-leader` command.

use clap::Args;
use detcd_proto::etcdserverpb as pb;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::{Context, member};
use crate::client::Client;
use crate::failure::{Exit, Outcome};

/// Transfers leadership to another member. The current leader must be one of the endpoints.
#[derive(Args)]
pub(super) struct MoveLeader {
    /// ID of the new leader, in hexadecimal.
    #[arg(value_parser = member::parse_id)]
    id: u64,
}

impl MoveLeader {
    pub(super) async fn run(self, context: &Context) -> Outcome {
        let (client, leader) = leader(context).await?;
        let moved = client.call(pb::MoveLeaderRequest { target_id: self.id }).await?;
        context
            .printer
            .answer()
            .line(format!("Leadership transferred from {leader:x} to {:x}", self.id))
            .message(&moved)
            .print()
    }
}

/// Queries all endpoints concurrently, so that a member that is down cannot block the transfer.
async fn leader(context: &Context) -> Outcome<(Client, u64)> {
    let ask = async |endpoint| -> Outcome<_> {
        let client = context.client_of(endpoint).await?;
        Ok((client.call(pb::StatusRequest {}).await?, client))
    };
    let mut answers: FuturesUnordered<_> = context.endpoints.iter().map(ask).collect();
    let names: Vec<&str> = context.endpoints.iter().map(|endpoint| endpoint.name.as_str()).collect();
    let mut failure = Exit::BAD_ARGUMENTS
        .because(format!("no leader endpoint given at [{}]", names.join(" ")))
        .hint("detcdctl endpoint status --cluster -w table shows the leader");
    while let Some(answer) = answers.next().await {
        match answer {
            Ok((status, client)) if status.leader == status.header.unwrap_or_default().member_id => {
                return Ok((client, status.leader));
            }
            Ok(_) => {}
            Err(unanswered) => failure = unanswered,
        }
    }
    Err(failure)
}
