//! Detects problems in the status and metrics of members, and suggests fixes. It uses only data that etcd also exposes.

use std::collections::BTreeSet;

use detcd_proto::etcdserverpb as pb;

use crate::client::Client;
use crate::client::metrics::Metrics;
use crate::failure::Outcome;
use crate::output::text;

/// The lag, in entries, that is normal between members of a busy cluster.
const LAG_MAX: u64 = 1_000;
const QUOTA_PERCENT_MAX: i64 = 80;
/// Less reclaimable space than this is not worth a defragmentation.
const FREE_BYTES_LEAST: i64 = 100_000_000;
/// The first histogram bucket above 10 ms, the recommended p99 fsync latency.
const SLOW_SYNC_SECONDS: &str = "0.016";
/// A few slow fsyncs around startup are not significant.
const SLOW_SYNCS_LEAST: f64 = 5.0;
/// The `Date` header has a resolution of one second.
const CLOCK_SECONDS_MAX: i64 = 1;

/// The status and metrics of a member that responded.
pub(super) struct Observed {
    pub(super) endpoint: String,
    pub(super) status: pb::StatusResponse,
    pub(super) metrics: Outcome<Metrics>,
}

impl Observed {
    pub(super) async fn new(client: &Client, status: pb::StatusResponse) -> Self {
        Self { endpoint: client.name().to_owned(), status, metrics: client.metrics().await }
    }

    fn cluster(&self) -> u64 {
        self.status.header.unwrap_or_default().cluster_id
    }
}

pub(super) fn findings(all: &[Observed]) -> Vec<String> {
    let mut found = Vec::new();
    if all.iter().any(|one| one.cluster() != all[0].cluster()) {
        found.push("the endpoints belong to different clusters: compare detcdctl member list at each".to_owned());
    }
    if all.iter().any(|one| one.status.version != all[0].status.version) {
        let versions: Vec<_> = all.iter().map(|one| format!("{} at {}", one.status.version, one.endpoint)).collect();
        found.push(format!("versions differ ({}): finish the upgrade, one member at a time", versions.join(", ")));
    }
    let alarms = all.iter().flat_map(|one| &one.status.errors).filter_map(|error| error.split_once("alarm:"));
    for alarm in alarms.map(|(_, name)| name.trim()).collect::<BTreeSet<_>>() {
        found.push(match alarm {
            "NOSPACE" => {
                "the alarm NOSPACE stops writes: make room by compaction and defrag, then alarm disarm".to_owned()
            }
            _ => {
                format!("the alarm {alarm} is raised: detcdctl alarm list names the member, the leader's log the cause")
            }
        });
    }
    for one in all {
        let peers = all.iter().filter(|other| other.cluster() == one.cluster());
        let committed = peers.map(|peer| peer.status.raft_index).max().unwrap_or_default();
        let of_machine = match &one.metrics {
            Ok(metrics) => [disk(metrics), clock(metrics)],
            Err(failure) => [Some(format!("was not checked for a slow disk or clock: {}", failure.message)), None],
        };
        let own = [full_disk(&one.status), raft(&one.status, committed), room(&one.status)]
            .into_iter()
            .chain(of_machine)
            .flatten();
        found.extend(own.map(|finding| format!("{} {finding}", one.endpoint)));
    }
    found
}

fn full_disk(status: &pb::StatusResponse) -> Option<String> {
    status.errors.iter().any(|error| error == detcd_server::status::DISK_FULL).then(|| {
        "has a full disk and refuses writes: free space on its file system. Deleting keys, compaction and defrag help only until its reserve is used up"
            .to_owned()
    })
}

fn raft(status: &pb::StatusResponse, committed: u64) -> Option<String> {
    let lag = committed.saturating_sub(status.raft_applied_index);
    if LAG_MAX < lag {
        return Some(format!("lags by {lag} entries: if that does not shrink, look at its disk and its network"));
    }
    (status.leader == 0).then(|| "has no leader: it must reach more than half of the members".to_owned())
}

fn room(status: &pb::StatusResponse) -> Option<String> {
    let (free, size) = (status.db_size - status.db_size_in_use, |bytes: i64| text::size(bytes.unsigned_abs()));
    let percent = (status.db_size * 100).checked_div(status.db_size_quota).unwrap_or_default();
    if QUOTA_PERCENT_MAX <= percent {
        let (quota, free) = (size(status.db_size_quota), size(free));
        return Some(format!(
            "has used {percent}% of its quota of {quota}: defrag gives back {free}, and detcdctl top shows the rest"
        ));
    }
    (FREE_BYTES_LEAST.max(status.db_size_in_use) < free)
        .then(|| format!("holds {} that it does not use: defrag gives it back", size(free)))
}

fn disk(metrics: &Metrics) -> Option<String> {
    let buckets = metrics.by_label("etcd_disk_wal_fsync_duration_seconds_bucket", "le");
    let count = |bound: &str| buckets.iter().find(|(own, _)| *own == bound).map(|(_, count)| *count);
    let (all, slow) = (count("+Inf")?, count("+Inf")? - count(SLOW_SYNC_SECONDS)?);
    (SLOW_SYNCS_LEAST.max(all / 100.0) < slow).then(|| {
        format!("has a slow disk: {slow} of {all} syncs since its start took over {SLOW_SYNC_SECONDS} s; give its log an SSD of its own (--wal-dir)")
    })
}

fn clock(metrics: &Metrics) -> Option<String> {
    let (seconds, side) = (metrics.clock_offset.abs(), if metrics.clock_offset < 0 { "behind" } else { "ahead of" });
    (CLOCK_SECONDS_MAX < seconds).then(|| {
        format!("has a clock {seconds} s {side} this machine's: certificates and tokens depend on it, so run NTP")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(endpoint: &str, fast_syncs: u32, clock_offset: i64) -> Observed {
        let bucket = "etcd_disk_wal_fsync_duration_seconds_bucket";
        let text = format!("{bucket}{{le=\"0.016\"}} {fast_syncs}\n{bucket}{{le=\"+Inf\"}} 1000\n");
        let status = pb::StatusResponse {
            leader: 1,
            raft_index: 5_000,
            raft_applied_index: 4_000,
            db_size: 79,
            db_size_quota: 100,
            ..Default::default()
        };
        Observed { endpoint: endpoint.into(), status, metrics: Ok(Metrics { text, clock_offset }) }
    }

    #[test]
    fn each_trouble_is_told_of_the_member_that_has_it() {
        let mut ill = member("b", 989, -2);
        ill.status = pb::StatusResponse {
            version: "3.6.0".into(),
            leader: 0,
            raft_index: 7,
            raft_applied_index: 7,
            db_size: 80,
            errors: vec![detcd_server::status::DISK_FULL.to_owned()],
            ..ill.status
        };
        let found = findings(&[member("a", 990, 1), ill]);
        let expected = [
            "versions differ",
            "b has a full disk",
            "b lags by 4993",
            "b has used 80%",
            "b has a slow disk: 11 of",
            "b has a clock 2 s behind",
        ];
        assert_eq!(found.len(), expected.len(), "{found:#?}");
        assert!(found.iter().zip(expected).all(|(found, expected)| found.starts_with(expected)), "{found:#?}");
    }
}
