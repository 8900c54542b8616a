//! Metrics of continuous backup. They exist only with `--backup-url`.

use detcd_core::backup::status::{BackupStatus, Problem};
use detcd_io::clock::wall_millis;

use super::families::Families;

pub(super) fn add(out: &mut Families, status: Option<&BackupStatus>) {
    let Some(status) = status else { return };
    let seconds = |millis: u64| millis as f64 / 1e3;
    let help = "Period whose writes are not yet in the backup archive.";
    out.gauge("etcd_backup_lag_seconds", help, seconds(status.lag_millis(wall_millis())));
    out.gauge("etcd_backup_revision", "Latest revision that can be restored from the archive.", status.revision as f64);
    let help = "Unix time up to which the archive has all writes; 0 if unknown.";
    out.gauge("etcd_backup_last_success_timestamp_seconds", help, seconds(status.success_millis));
    let help = "Unix time of the last full snapshot in the archive; 0 if unknown.";
    out.gauge("etcd_backup_last_snapshot_timestamp_seconds", help, seconds(status.snapshot_millis));
    let help = "Unix time at which detcdutl backup verify last succeeded on this timeline; 0 if it never has.";
    out.gauge("etcd_backup_last_verified_timestamp_seconds", help, seconds(status.verified_millis));
    out.counter("etcd_backup_failures_total", "Failed backup operations of this member.", status.failures);
    let help = "Times that this member found a missing or corrupt object, or a failed verification.";
    out.counter("etcd_backup_damage_found_total", help, status.damage_found);
    let help = "Configured time between full snapshots.";
    out.gauge("etcd_backup_snapshot_interval_seconds", help, status.snapshot_interval.as_secs_f64());
    for problem in Problem::ALL {
        out.gauge(
            problem.metric(),
            &format!("1 if {}.", problem.description()),
            f64::from(status.problems.has(problem)),
        );
    }
}
