//! A simulated operator that sends valid and invalid leadership transfer requests during the workload.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use detcd_io::entropy::Entropy;
use detcd_proto::etcdserverpb as pb;

use crate::clients::context::ClientContext;
use crate::clients::link::Link;
use crate::member::net::Net;
use crate::random::{pick, rng_for};
use crate::record::Trace;

/// Timeout of one `MoveLeader` request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Transfers leadership to a random member at random intervals.
pub(crate) struct LeaderMover {
    link: Link,
    net: Net,
    mean_interval_millis: u64,
    rng: Entropy,
    trace: Trace,
}

impl LeaderMover {
    pub(crate) fn new(context: &ClientContext, net: Net) -> Self {
        let options = &context.options;
        let trace = context.trace.clone();
        let rng = rng_for(options.seed, "move");
        Self { link: context.link(), net, mean_interval_millis: options.cluster.move_millis, rng, trace }
    }

    /// Runs until all faults are healed.
    pub(crate) async fn run(mut self, is_healed: Arc<AtomicBool>) {
        while self.mean_interval_millis > 0 && !is_healed.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(self.rng.draw(1, 2 * self.mean_interval_millis))).await;
            let members = self.net.ids();
            if members.is_empty() {
                continue;
            }
            let target_id = pick(&mut self.rng, &members).0;
            // Only the leader accepts the request. After a rejection, the link moves on to the next member.
            for _ in 0..members.len() {
                if is_healed.load(Ordering::Relaxed) {
                    return;
                }
                let request = pb::MoveLeaderRequest { target_id };
                let result = tokio::time::timeout(REQUEST_TIMEOUT, self.link.move_leader(&request)).await;
                self.trace.log(|| format!("mover: {target_id:x}: {result:?}"));
                if matches!(result, Ok(Ok(_))) {
                    break;
                }
            }
        }
    }
}
