//! Compares the members' KV hashes for `endpoint status --explain`.

use std::collections::BTreeMap;

use detcd_proto::etcdserverpb as pb;
use futures_util::future::join_all;

use crate::client::Client;

/// Returns a finding if the members' data differs, or could not be compared.
pub(super) async fn compare(members: &[(Client, pb::StatusResponse)]) -> Option<String> {
    let headers = || members.iter().map(|(_, status)| status.header.unwrap_or_default());
    let cluster = headers().next()?.cluster_id;
    let revision = headers().map(|header| header.revision).min()?;
    if members.len() < 2 || headers().any(|header| header.cluster_id != cluster) {
        return None;
    }
    let responses = join_all(members.iter().map(|(client, _)| client.call(pb::HashKvRequest { revision }))).await;
    let mut hashes = Vec::new();
    for ((client, _), response) in members.iter().zip(responses) {
        match response {
            Ok(response) => hashes.push((client.name(), response)),
            Err(error) => return Some(format!("the members' data was not compared: {}: {error}", client.name())),
        }
    }
    describe_mismatch(&hashes, revision)
}

fn describe_mismatch(hashes: &[(&str, pb::HashKvResponse)], revision: i64) -> Option<String> {
    if hashes.iter().any(|(_, hash)| hash.compact_revision != hashes[0].1.compact_revision) {
        return Some("the members' data was not compared, because a compaction is in progress; try again".to_owned());
    }
    let mut groups = BTreeMap::<u32, Vec<&str>>::new();
    hashes.iter().for_each(|(endpoint, hash)| groups.entry(hash.hash).or_default().push(endpoint));
    let groups: Vec<String> = groups.iter().map(|(hash, names)| format!("{hash} on {}", names.join(", "))).collect();
    (1 < groups.len()).then(|| {
        format!(
            "the members' data differs at revision {revision}: hash {}. The majority may be wrong too; see \"Inconsistent members\" in the corruption guide",
            groups.join("; hash ")
        )
    })
}
