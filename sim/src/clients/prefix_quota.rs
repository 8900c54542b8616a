//! Sets and removes a quota on the workload's keys while faults are injected, and removes it for the quiet period.
//!
//! The oracles check that a write which the quota refuses has no effect. The exact usage is checked by the scenario in
//! [`crate::cluster::prefix_quotas`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use detcd_proto::etcdserverpb as pb;
use madsim::time::Instant;

use super::Client;
use super::context::ClientContext;
use crate::random::{chance, pick, rng_for};
use crate::record::{CANCELLED, KvRequest};
use crate::scenario::users::PREFIX_QUOTA_CLIENT;

const QUOTA_KEY: Bytes = Bytes::from_static(b"/_detcd/quota/k");
/// Several attempts must fit between the end of the faults and the quiet period.
const TIMEOUT: Duration = Duration::from_millis(300);

pub(super) async fn run(context: Arc<ClientContext>) {
    let mut rng = rng_for(context.options.seed, "prefix-quota");
    let faults_end = Instant::now() + Duration::from_secs(context.options.fault_seconds);
    let mut client = Client::new(PREFIX_QUOTA_CLIENT, &context);
    let mut quota_count = 0;
    while !context.shutdown.is_requested() {
        let has_faults = Instant::now() < faults_end;
        let request = if has_faults && chance(&mut rng, 600) {
            quota_count += 1;
            // The oracles need unique values, so each quota has another limit in bytes.
            let bytes = pick(&mut rng, &[1_000, 1_000_000_000]) + quota_count;
            let (keys, rate) = (pick(&mut rng, &[2, 10_000]), pick(&mut rng, &[10, 10_000]));
            let value = format!(r#"{{"bytes":{bytes},"keys":{keys},"rate":{rate}}}"#).into();
            KvRequest::Put(pb::PutRequest { key: QUOTA_KEY, value, ..Default::default() })
        } else {
            KvRequest::Delete(pb::DeleteRangeRequest { key: QUOTA_KEY, ..Default::default() })
        };
        client.perform(request, TIMEOUT, CANCELLED).await;
        let pause_millis = if has_faults { rng.draw(100, 3_000) } else { 100 };
        let pause_end = Instant::now() + Duration::from_millis(pause_millis);
        tokio::time::sleep_until(if has_faults { pause_end.min(faults_end) } else { pause_end }).await;
    }
}
