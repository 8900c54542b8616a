//! Metrics of continuous backup. They exist only with `--backup-url`.

use detcd_core::backup::status::BackupStatus;
use detcd_io::clock::wall_millis;

use super::families::Families;

pub(super) fn add(out: &mut Families, status: Option<BackupStatus>) {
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
}
