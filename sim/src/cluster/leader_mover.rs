//! A simulated operator that sends valid and invalid leadership transfer requests during the workload.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;

use super::net::Net;
use crate::clients::context::ClientContext;
use crate::clients::link::Link;
use crate::options::{dice_of, pick};
use crate::record::Trace;

/// Timeout of one `MoveLeader` request.
const PATIENCE: Duration = Duration::from_secs(10);

/// Transfers leadership to a random member at random intervals.
pub(crate) struct LeaderMover {
    link: Link,
    net: Net,
    millis: u64,
    dice: Entropy,
    trace: Trace,
}

impl LeaderMover {
    pub(crate) fn new(context: &ClientContext, net: Net) -> Self {
        let (options, trace) = (&context.options, context.trace.clone());
        let dice = dice_of(options.seed, "move");
        Self { link: context.link(), net, millis: options.cluster.move_millis, dice, trace }
    }

    /// Runs until all faults are healed.
    pub(crate) async fn run(mut self, is_healed: Arc<AtomicBool>) {
        while self.millis > 0 && !is_healed.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(self.dice.draw(1, 2 * self.millis))).await;
            let members = self.net.ids();
            if members.is_empty() {
                continue;
            }
            let target_id = pick(&mut self.dice, &members).0;
            // Only the leader accepts the request. After a rejection, the link moves on to the next member.
            for _ in 0..members.len() {
                if is_healed.load(Ordering::Relaxed) {
                    return;
                }
                let request = pb::MoveLeaderRequest { target_id };
                let answered = tokio::time::timeout(PATIENCE, self.link.move_leader(&request)).await;
                self.trace.line(|| format!("mover: {target_id:x}: {answered:?}"));
                if matches!(answered, Ok(Ok(_))) {
                    break;
                }
            }
        }
    }
}
