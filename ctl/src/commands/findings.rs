//! Detects problems in the status and metrics of members, and suggests fixes. It also works with etcd.

use std::collections::BTreeSet;

use detcd_core::backup::status::{LAG_WARNING_MILLIS, Problem};
use detcd_core::health::Cause;
use detcd_proto::etcdserverpb as pb;

use crate::client::Client;
use crate::client::metrics::Metrics;
use crate::failure::Outcome;
use crate::times::format_millis;

/// The lag, in entries, that is normal between members of a busy cluster.
const LAG_MAX: u64 = 1_000;
const QUOTA_PERCENT_MAX: i64 = 80;
/// Less reclaimable space than this is not worth a defragmentation.
const FREE_BYTES_MIN: i64 = 100_000_000;
/// The first histogram bucket above 10 ms, the recommended p99 fsync latency.
const SLOW_SYNC_SECONDS: &str = "0.016";
/// A few slow fsyncs around startup are not significant.
const SLOW_SYNCS_MIN: f64 = 5.0;
/// The `Date` header has a resolution of one second.
const CLOCK_SKEW_SECONDS_MAX: i64 = 1;

/// The status and metrics of a member that responded.
pub(super) struct MemberState {
    pub(super) endpoint: String,
    pub(super) status: pb::StatusResponse,
    pub(super) metrics: Outcome<Metrics>,
}

impl MemberState {
    pub(super) async fn new(client: &Client, status: pb::StatusResponse) -> Self {
        Self { endpoint: client.name().to_owned(), status, metrics: client.metrics().await }
    }

    fn cluster_id(&self) -> u64 {
        self.status.header.unwrap_or_default().cluster_id
    }
}

pub(super) fn findings(members: &[MemberState]) -> Vec<String> {
    let mut problems = Vec::new();
    if members.iter().any(|member| member.cluster_id() != members[0].cluster_id()) {
        problems.push("the endpoints belong to different clusters: compare detcdctl member list on each".to_owned());
    }
    if members.iter().any(|member| member.status.version != members[0].status.version) {
        let versions: Vec<_> =
            members.iter().map(|member| format!("{} at {}", member.status.version, member.endpoint)).collect();
        problems.push(format!("versions differ ({}): finish the upgrade, one member at a time", versions.join(", ")));
    }
    let alarms = members.iter().flat_map(|member| &member.status.errors).filter_map(|error| error.split_once("alarm:"));
    for alarm in alarms.map(|(_, name)| name.trim()).collect::<BTreeSet<_>>() {
        problems.push(match alarm {
            "NOSPACE" => "the NOSPACE alarm blocks writes: run compaction and defrag, then alarm disarm".to_owned(),
            _ => {
                format!("the {alarm} alarm is active: see detcdctl alarm list and the leader's log")
            }
        });
    }
    for member in members {
        let peers = members.iter().filter(|other| other.cluster_id() == member.cluster_id());
        let committed = peers.map(|peer| peer.status.raft_index).max().unwrap_or_default();
        let host_findings = match &member.metrics {
            Ok(metrics) => [check_disk_latency(metrics), check_clock_skew(metrics)],
            Err(failure) => [Some(format!("was not checked for a slow disk or clock skew: {}", failure.message)), None],
        };
        let member_findings =
            [check_disk_full(&member.status), check_raft(&member.status, committed), check_space(&member.status)]
                .into_iter()
                .chain(host_findings)
                .chain(member.metrics.iter().map(check_shedding))
                .flatten();
        problems.extend(member_findings.map(|finding| format!("{} {finding}", member.endpoint)));
    }
    problems.extend(check_sick_members(members));
    problems.extend(check_backup(members));
    for problem in Problem::ALL {
        if members.iter().flat_map(|member| &member.metrics).any(|metrics| metrics.value(problem.metric()) == Some(1.0))
        {
            problems.push(format!("{}: {}", problem.description(), problem.hint()));
        }
    }
    problems
}

fn check_shedding(metrics: &Metrics) -> Option<String> {
    let mut clients = metrics.by_label("etcd_server_client_requests_shed_total", "client");
    clients.sort_by(|(_, left), (_, right)| right.total_cmp(left));
    let heaviest: Vec<_> = clients.iter().take(3).map(|(host, count)| format!("{count} from {host}")).collect();
    let hint = "reduce that load, or give the members more CPU or faster disks";
    (!clients.is_empty())
        .then(|| format!("is overloaded, and has recently shed requests ({}): {hint}", heaviest.join(", ")))
}

/// The leader also reports its followers, which may not respond themselves.
fn check_sick_members(members: &[MemberState]) -> BTreeSet<String> {
    let mut problems = BTreeSet::new();
    for metrics in members.iter().flat_map(|member| &member.metrics) {
        let [ids, causes] = ["server_id", "cause"].map(|label| metrics.by_label("etcd_server_member_sick", label));
        problems.extend(ids.into_iter().zip(causes).filter_map(|((id, _), (name, _))| {
            let id = u64::from_str_radix(id, 16).ok()?;
            let cause = Cause::ALL.into_iter().find(|cause| cause.name() == name)?;
            let member =
                members.iter().find(|member| member.status.header.is_some_and(|header| header.member_id == id));
            let place = member.map(|member| format!(" at {}", member.endpoint)).unwrap_or_default();
            Some(format!("member {id:x}{place} is sick ({name}): {}; {}", cause.description(), cause.hint()))
        }));
    }
    problems
}

const BACKUP_LAG: &str = "etcd_backup_lag_seconds";

/// The lag and the metrics of the member that knows of the most recent backup.
fn freshest_backup(members: &[MemberState]) -> Option<(f64, &Metrics)> {
    let metrics = members.iter().filter_map(|member| member.metrics.as_ref().ok());
    let lags = metrics.filter_map(|metrics| Some((metrics.value(BACKUP_LAG)?, metrics)));
    lags.min_by(|(left, _), (right, _)| left.total_cmp(right))
}

/// The state of continuous backup, if it is on.
pub(super) fn backup_summary(members: &[MemberState]) -> Option<String> {
    let (lag, metrics) = freshest_backup(members)?;
    let [success, verified] = ["success", "verified"].map(|event| {
        let seconds = metrics.value(&format!("etcd_backup_last_{event}_timestamp_seconds")).filter(|time| 0.0 < *time);
        seconds.map_or_else(|| "never".to_owned(), |seconds| format_millis((seconds * 1e3) as u64))
    });
    Some(format!("Backup: lag {lag:.0} s, last success {success}, last verified restore {verified}"))
}

fn check_backup(members: &[MemberState]) -> Option<String> {
    let (lag, metrics) = freshest_backup(members)?;
    let is_off =
        |member: &&MemberState| member.metrics.as_ref().is_ok_and(|metrics| metrics.value(BACKUP_LAG).is_none());
    if let Some(member) = members.iter().find(is_off) {
        return Some(format!("{} has no --backup-url: set it, or the backup stops while it leads", member.endpoint));
    }
    let mut failures =
        members.iter().filter_map(|member| member.metrics.as_ref().ok()?.value("etcd_backup_failures_total"));
    let hint = "look for \"backup failed\" in the leader's log";
    if metrics.value("etcd_backup_revision") == Some(0.0) && failures.any(|count| 0.0 < count) {
        return Some(format!("no backup has succeeded since startup, or none is left: {hint}"));
    }
    let time = |event| metrics.value(&format!("etcd_backup_last_{event}_timestamp_seconds")).filter(|time| 0.0 < *time);
    let snapshot_age = time("success").zip(time("snapshot")).map_or(0.0, |(success, snapshot)| success - snapshot);
    if metrics
        .value("etcd_backup_snapshot_interval_seconds")
        .is_some_and(|interval| 2.0 * interval + 600.0 < snapshot_age)
    {
        return Some(format!("the backup's last snapshot is {snapshot_age:.0} s old: {hint}"));
    }
    ((LAG_WARNING_MILLIS as f64) < lag * 1e3).then(|| format!("the backup is {lag:.0} s behind: {hint}"))
}

fn check_disk_full(status: &pb::StatusResponse) -> Option<String> {
    status.errors.iter().any(|error| error == detcd_common::status::DISK_FULL).then(|| {
        "has a full disk and refuses writes: free space on its file system. Deleting keys, compaction and defrag help only until its reserve is used up"
            .to_owned()
    })
}

fn check_raft(status: &pb::StatusResponse, committed: u64) -> Option<String> {
    let lag = committed.saturating_sub(status.raft_applied_index);
    if LAG_MAX < lag {
        return Some(format!("lags by {lag} entries: if the lag persists, check its disk and network"));
    }
    (status.leader == 0).then(|| "has no leader: it must be connected to a quorum of members".to_owned())
}

fn check_space(status: &pb::StatusResponse) -> Option<String> {
    let free = status.db_size - status.db_size_in_use;
    let size = |bytes: i64| detcd_common::size::format(bytes.unsigned_abs());
    let percent = (status.db_size * 100).checked_div(status.db_size_quota).unwrap_or_default();
    if QUOTA_PERCENT_MAX <= percent {
        let quota = size(status.db_size_quota);
        let free = size(free);
        return Some(format!(
            "has used {percent}% of its quota of {quota}: defrag reclaims {free}; detcdctl top shows what uses the rest"
        ));
    }
    (FREE_BYTES_MIN.max(status.db_size_in_use) < free)
        .then(|| format!("has {} of unused space: run defrag to reclaim it", size(free)))
}

fn check_disk_latency(metrics: &Metrics) -> Option<String> {
    let buckets = metrics.by_label("etcd_disk_wal_fsync_duration_seconds_bucket", "le");
    let count = |bound: &str| buckets.iter().find(|(bucket, _)| *bucket == bound).map(|(_, count)| *count);
    let total = count("+Inf")?;
    let slow = count("+Inf")? - count(SLOW_SYNC_SECONDS)?;
    (SLOW_SYNCS_MIN.max(total / 100.0) < slow).then(|| {
        format!("has a slow disk: {slow} of {total} fsyncs since startup took over {SLOW_SYNC_SECONDS} s; put its WAL on a dedicated SSD (--wal-dir)")
    })
}

fn check_clock_skew(metrics: &Metrics) -> Option<String> {
    let seconds = metrics.clock_offset.abs();
    let direction = if metrics.clock_offset < 0 { "behind" } else { "ahead of" };
    (CLOCK_SKEW_SECONDS_MAX < seconds).then(|| {
        format!("has a clock {seconds} s {direction} this machine's: certificates and tokens depend on it, so run NTP")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(endpoint: &str, fast_syncs: u32, clock_offset: i64) -> MemberState {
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
        MemberState { endpoint: endpoint.into(), status, metrics: Ok(Metrics { text, clock_offset }) }
    }

    #[test]
    fn each_finding_names_the_affected_member() {
        let mut unhealthy = member("b", 989, -2);
        unhealthy.status = pb::StatusResponse {
            version: "3.6.0".into(),
            leader: 0,
            raft_index: 7,
            raft_applied_index: 7,
            db_size: 80,
            errors: vec![detcd_common::status::DISK_FULL.to_owned()],
            ..unhealthy.status
        };
        let problems = findings(&[member("a", 990, 1), unhealthy]);
        let expected = [
            "versions differ",
            "b has a full disk",
            "b lags by 4993",
            "b has used 80%",
            "b has a slow disk: 11 of",
            "b has a clock 2 s behind",
        ];
        assert_eq!(problems.len(), expected.len(), "{problems:#?}");
        assert!(
            problems.iter().zip(expected).all(|(problems, expected)| problems.starts_with(expected)),
            "{problems:#?}"
        );
    }

    #[test]
    fn sick_member_is_named_once_although_its_leader_also_reports_it() {
        let mut members = [member("a", 1_000, 0), member("b", 1_000, 0)];
        members[1].status.header = Some(pb::ResponseHeader { member_id: 0xb2, ..Default::default() });
        for member in &mut members {
            member.metrics.as_mut().unwrap().text += "etcd_server_member_sick{cause=\"link\",server_id=\"b2\"} 1\n";
        }
        let problems = findings(&members);
        assert!(matches!(&problems[..], [only] if only.starts_with("member b2 at b is sick (link)")), "{problems:?}");
    }

    #[test]
    fn shedding_member_names_its_heaviest_client_first() {
        let mut members = [member("a", 1_000, 0)];
        for (host, count) in [("10.0.0.1", 7), ("::1", 900)] {
            let line = format!("etcd_server_client_requests_shed_total{{client=\"{host}\"}} {count}\n");
            members[0].metrics.as_mut().unwrap().text += &line;
        }
        assert!(findings(&members).concat().contains("shed requests (900 from ::1, 7 from 10.0.0.1)"));
    }
}
