//! Sends bursts of puts with short deadlines while faults are injected, so that members shed load.
//!
//! Every put is in the history. The oracles therefore check that a shed put had no effect.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use detcd_proto::etcdserverpb as pb;
use futures_util::future::join_all;
use madsim::time::Instant;

use super::balanced::GoHead;
use super::context::ClientContext;
use super::{Client, NO_RESPONSE};
use crate::random::{pick, rng_for};
use crate::record::KvRequest;
use crate::scenario::users::FIRST_FLOOD_CLIENT;

/// With its overhead, a burst is many times the smallest window of proposals.
const BURST_PUTS: u64 = 400;
/// A member admits puts that arrive all at once. It sheds only those that keep arriving while earlier ones are late.
const PUT_INTERVAL: Duration = Duration::from_millis(2);
const VALUE_BYTES: usize = 200;
const KEYS: u64 = 5;

pub(super) async fn run(context: Arc<ClientContext>) {
    let mut rng = rng_for(context.options.seed, "flood");
    let faults_end = Instant::now() + Duration::from_secs(context.options.fault_seconds);
    for first_id in (FIRST_FLOOD_CLIENT..).step_by(BURST_PUTS as usize) {
        let start = Instant::now() + Duration::from_millis(rng.draw(1_000, 15_000));
        if faults_end < start + PUT_INTERVAL * BURST_PUTS as u32 {
            return;
        }
        tokio::time::sleep_until(start).await;
        let deadline = Duration::from_millis(pick(&mut rng, &[100, 300, 1_000]));
        let member = rng.draw(0, context.link().member_count() as u64 - 1) as usize;
        let mut puts = Vec::new();
        for id in first_id..first_id + BURST_PUTS {
            puts.push(tokio::spawn(put(Arc::clone(&context), id, member, deadline)));
            tokio::time::sleep(PUT_INTERVAL).await;
        }
        for result in join_all(puts).await {
            result.expect("a panic ends the run");
        }
    }
}

/// A client has one operation in flight, so each put is that of another client. They share one connection.
async fn put(context: Arc<ClientContext>, id: u64, member: usize, deadline: Duration) {
    let head = GoHead { address: SocketAddr::from(([10, 0, 11, 1], 1)), deadline: Some(deadline) };
    let mut client = Client { link: context.link().balancing(head), ..Client::new(id, &context) };
    client.link.select_member(member);
    let key = format!("flood{}", id % KEYS).into();
    let value = format!("{:.<VALUE_BYTES$}", format!("{id}:1;")).into();
    client.perform(KvRequest::Put(pb::PutRequest { key, value, ..Default::default() }), deadline, NO_RESPONSE).await;
}
