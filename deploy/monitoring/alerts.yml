# Alert rules for detcd, etcd and mixed clusters. See docs/reference/alerts.md.
# Use one job per cluster, with "etcd" in the job name.

groups:
  - name: detcd
    rules:
      - alert: DetcdMemberDown
        expr: up{job=~".*etcd.*"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down or unreachable."
          cause: The process exited or fails to start, or Prometheus cannot reach it.
          next_step: Read the last line of its server log. Do not stop another member until it is back.

      # With all members down, DetcdNoLeader has no series to fire on.
      - alert: DetcdClusterDown
        expr: max by (job) (up{job=~".*etcd.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "All members of {{ $labels.job }} are down or unreachable."
          cause: All members exited, or Prometheus cannot reach them.
          next_step: Run `detcdctl endpoint health`. If that also fails, check the server logs and start the members.

      - alert: DetcdNoLeader
        expr: etcd_server_has_leader{job=~".*etcd.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader and cannot accept writes."
          cause: The cluster has lost quorum, or this member is partitioned from it.
          next_step: Start the members that are down, and check connectivity between the peer ports.

      # A rolling restart of five members can cause five leader changes.
      - alert: DetcdLeaderChangesOften
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total{job=~".*etcd.*"}[15m])) > 6
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has frequent leader changes."
          cause: Heartbeats are delayed by a slow disk, CPU starvation or network latency.
          next_step: Check WAL fsync latency and peer round-trip time. If you cannot lower them, raise --election-timeout.

      # Lag is measured in time, because no entry count suits both busy and idle clusters.
      - alert: DetcdMemberLags
        expr: |
          etcd_server_proposals_applied_total{job=~".*etcd.*"}
            < on (job) group_left ()
          max by (job) (etcd_server_proposals_committed_total{job=~".*etcd.*"} offset 1m)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is more than a minute behind in applying committed entries."
          cause: Its disk or network cannot keep up, or it is receiving a large snapshot.
          next_step: Run `detcdctl endpoint status --cluster` twice. Replace the member if its lag is growing.

      # The sender counts these. Its series appears with the first transfer, so increase() sees only the later ones.
      - alert: DetcdSnapshotsFail
        expr: round(sum by (job, To) (increase(etcd_network_snapshot_send_failures{job=~".*etcd.*"}[30m]))) >= 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} repeatedly fails to send a snapshot to member {{ $labels.To }}."
          cause: The member's disk is full, or its link stalls or cuts long transfers. It cannot catch up.
          next_step: Read the error in the server logs of the leader and the member, and check the member's free space.

      - alert: DetcdSnapshotsRepeat
        expr: round(sum by (job, To) (increase(etcd_network_snapshot_send_success{job=~".*etcd.*"}[1h]))) >= 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.To }} of {{ $labels.job }} keeps needing snapshots."
          cause: It falls behind again while it installs one, or it exits before it has finished.
          next_step: Read its server log. If it is only slow, raise --snapshot-catchup-entries and --max-wals on all members.

      # A crash-looping member is never down long enough to trigger DetcdMemberDown.
      - alert: DetcdRestartsOften
        expr: changes(process_start_time_seconds{job=~".*etcd.*"}[30m]) > 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps restarting."
          cause: It is being OOM-killed, its disk is failing, or a liveness probe is killing it.
          next_step: Read its server log from before the last restart, and check the exit reason in its supervisor.

      # Excludes streams, which end with an error when a client disconnects, and client errors.
      # Exceeding a prefix quota counts as a client error.
      - alert: DetcdRequestsFail
        expr: |
          sum by (job, grpc_method) (rate(grpc_server_handled_total{job=~".*etcd.*", grpc_type="unary",
            grpc_code=~"Unavailable|DeadlineExceeded|ResourceExhausted|DataLoss|Internal|Unknown"}[5m])
            unless (grpc_server_handled_total{grpc_code="ResourceExhausted"}
              and on (job, instance) rate(etcd_server_prefix_refusals_total[5m]) > 0))
            /
          sum by (job, grpc_method) (rate(grpc_server_handled_total{job=~".*etcd.*", grpc_type="unary"}[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "More than 5% of {{ $labels.grpc_method }} requests to {{ $labels.job }} are failing."
          cause: A disk is full, the backend quota is exceeded, there is no leader, or clients are exceeding a limit.
          next_step: Check grpc_code in grpc_server_handled_total, and the server logs.

      # 0.128 is the first bucket boundary above the default heartbeat interval of 100 ms.
      - alert: DetcdSlowLog
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*"}[5m])) > 0.128
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has high WAL fsync latency."
          cause: The disk is shared, throttled or failing.
          next_step: If it is the leader, run `detcdctl move-leader`. Put the WAL on a dedicated disk with --wal-dir.

      - alert: DetcdSlowStore
        expr: histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*etcd.*"}[5m])) > 0.512
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has high backend commit latency."
          cause: The data directory's disk is shared, throttled or failing.
          next_step: Check for other I/O on that disk, or move the member to a faster disk.

      # The member and its leader both report it.
      - alert: DetcdMemberSick
        expr: max by (job, server_id, cause) (max_over_time(etcd_server_member_sick{job=~".*etcd.*"}[1m])) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.server_id }} of {{ $labels.job }} is sick: {{ $labels.cause }}."
          cause: It is much slower than its peers, or cut off from them. Clients may not notice until another member fails.
          next_step: Run `detcdctl endpoint status --cluster --explain`, and repair or replace the member.

      - alert: DetcdOverloaded
        expr: etcd_server_client_requests_shed_total{job=~".*etcd.*"} > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded, and sheds requests from {{ $labels.client }}."
          cause: Clients send more than the CPU or the disks can serve. The heaviest get `too many requests`.
          next_step: Run `detcdctl top`, and reduce that client's load or give the members more resources.

      - alert: DetcdStoreNearQuota
        expr: etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*"} / etcd_server_quota_backend_bytes{job=~".*etcd.*"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used more than 80% of its backend quota."
          cause: History is not being compacted, the store needs defragmentation, or the data has grown.
          next_step: Run `detcdctl compact` and `detcdctl defrag`, or raise --quota-backend-bytes.

      - alert: DetcdStoreFull
        expr: max by (job) (etcd_debugging_server_alarms{job=~".*etcd.*", alarm_type="NOSPACE"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has a NOSPACE alarm and rejects writes."
          cause: A member's store has reached the backend quota.
          next_step: Run `detcdctl compact`, `detcdctl defrag --cluster`, then `detcdctl alarm disarm`.

      - alert: DetcdMembersDiffer
        expr: max by (job) (etcd_debugging_server_alarms{job=~".*etcd.*", alarm_type="CORRUPT"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "Members of {{ $labels.job }} have inconsistent data (CORRUPT alarm)."
          cause: Members have diverged, or the only member has corrupt values.
          next_step: Find the inconsistent member in the leader's log, repair it, then run `detcdctl alarm disarm`.

  # etcd does not export these metrics, so etcd members never trigger these alerts.
  - name: detcd-only
    rules:
      - alert: DetcdStoreCorrupt
        expr: etcd_store_corrupt{job=~".*etcd.*"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a corrupt store that it has not repaired."
          cause: No peer has an intact store, or the member has reached its limit of repairs per hour.
          next_step: Read the member's log, which names the cause.

      - alert: DetcdMetadataDiffers
        expr: etcd_server_metadata_mismatches{job=~".*etcd.*"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has other leases, users or roles than a follower."
          cause: Members have diverged.
          next_step: Find the follower in the leader's log, and repair the member that is wrong.

      - alert: DetcdMemoryNearLimit
        expr: etcd_server_memory_anonymous_bytes{job=~".*etcd.*"} / etcd_server_memory_limit_bytes > 0.6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses over 60% of its memory limit, and refuses new keys at 70%."
          cause: Keys, history, leases or connections have grown.
          next_step: Compact, delete keys, or raise the memory limit of all members.

      - alert: DetcdStoreRepaired
        expr: increase(etcd_store_repairs_total{job=~".*etcd.*"}[1h]) > 0 or increase(etcd_store_restored_values_total{job=~".*etcd.*"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has repaired corrupt data within the last hour."
          cause: Its disk or memory corrupted data.
          next_step: Check the kernel log and the disk's health, and replace the hardware if it happens again.

      # A reason has no series until it first occurs, so increase() would miss that failure. This sum starts at 0.
      - record: instance:etcd_failed_starts:sum
        expr: sum by (job, instance) ({__name__=~"etcd_bootstrap_errors_total|etcd_listener_failure_total", job=~".*etcd.*"})

      # The counters are persisted, and exported after the next successful start, which may be hours later.
      - alert: DetcdStartsFailed
        expr: instance:etcd_failed_starts:sum > last_over_time(instance:etcd_failed_starts:sum[1d] offset 15m)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running again after failed starts."
          cause: A port was in use, its data directory failed a startup check, or the cluster rejected it.
          next_step: Follow the hint in the fatal entries of its server log, or the next start may fail too.

      # The gauge keeps its value until the next start, so the second line ends the alert after an hour.
      - alert: DetcdSlowStart
        expr: etcd_bootstrap_ready_seconds{job=~".*etcd.*"} > 60
          unless etcd_bootstrap_ready_seconds == last_over_time(etcd_bootstrap_ready_seconds[1d] offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} took more than a minute to start."
          cause: It waited for a quorum, imported or repaired its store, or read a large store from a slow disk.
          next_step: Find the longest gap in its server log before `ready to serve client requests`. Give startup probes more time than that.

      # The counter stays with the data directory, also after a move to a supported machine.
      - alert: DetcdUnsupportedArchitecture
        expr: etcd_unsupported_arch_runs_total{job=~".*etcd.*"} > 0
          unless etcd_unsupported_arch_runs_total == last_over_time(etcd_unsupported_arch_runs_total[1d] offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has started on an unsupported architecture."
          cause: ETCD_UNSUPPORTED_ARCH lets it run on a CPU on which it is not tested.
          next_step: Move the member to amd64 or arm64, and keep backups until then.

      - alert: DetcdDiskFull
        expr: max by (job, instance) (etcd_disk_full{job=~".*etcd.*"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes because its disk is full."
          cause: The file system of its data directory or WAL directory has no space left.
          next_step: Free space on that file system, or delete keys, then run `detcdctl compaction` and `detcdctl defrag`. No restart is needed.

      - alert: DetcdCertificateEndsSoon
        expr: min by (job, instance, file) (etcd_network_tls_certificate_expiry_timestamp_seconds{job=~".*etcd.*"}) - time() < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires within 14 days or has expired."
          cause: A certificate in this file was not renewed.
          next_step: Replace the certificate files in place. No restart is needed.

      - alert: DetcdCertificateUnusable
        expr: max by (job, instance) (etcd_network_tls_files_unusable{job=~".*etcd.*"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load its new TLS certificates."
          cause: A file is corrupt, or the key does not match the certificate. The previous certificates are still in use.
          next_step: Follow the hint in its server log before you restart it.

      - alert: DetcdBackupLags
        expr: min by (job) (etcd_backup_lag_seconds{job=~".*etcd.*"}) > 30
          and on (job) max by (job) (changes(etcd_backup_last_success_timestamp_seconds[5m])) == 0
          or min by (job) (etcd_backup_lag_seconds{job=~".*etcd.*"}) > 300
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The backup of {{ $labels.job }} lacks recent writes."
          cause: The bucket is unreachable or slow, the credentials are wrong, or the leader has no --backup-url.
          next_step: Search the leader's server log for `backup failed`, and follow the hint.

      - alert: DetcdBackupUnverified
        expr: time() - max by (job) (etcd_backup_last_verified_timestamp_seconds{job=~".*etcd.*"}) > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "No restore of the backup of {{ $labels.job }} was verified in two days."
          cause: The scheduled verification fails, or there is none.
          next_step: Run `detcdutl backup verify URL`, and schedule it daily.

      - alert: DetcdBackupDamaged
        expr: max by (job) (etcd_backup_damaged{job=~".*etcd.*"} + etcd_backup_verification_failed) > 0
          or sum by (job) (increase(etcd_backup_damage_found_total{job=~".*etcd.*"}[1h])) > 0
          or sum by (job) (etcd_backup_damage_found_total{job=~".*etcd.*"} unless etcd_backup_damage_found_total offset 1h) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The backup of {{ $labels.job }} has lost an object or failed a verification."
          cause: An object was deleted, truncated or altered. The leader uploads a new snapshot, but older restore points may be lost.
          next_step: Run `detcdutl backup verify URL --all`, and check the lifecycle rules and what else writes to the bucket.

      - alert: DetcdBackupAhead
        expr: max by (job) (etcd_backup_ahead{job=~".*etcd.*"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "The backup of {{ $labels.job }} has writes that the cluster lacks."
          cause: The cluster was forced or rolled back to a state before its backup, or a copy of it uses the same archive.
          next_step: Run `detcdutl backup list URL`, and restore the previous timeline if you need its writes.

      - alert: DetcdBackupSnapshotOld
        expr: time() - max by (job) (etcd_backup_last_snapshot_timestamp_seconds{job=~".*etcd.*"})
          > 2 * max by (job) (etcd_backup_snapshot_interval_seconds) + 600
          or max by (job) (etcd_backup_snapshots_failing{job=~".*etcd.*"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ $labels.job }} lacks a recent snapshot."
          cause: Snapshots fail, so restores take longer and nothing expires.
          next_step: Run `detcdctl backup snapshot`, and follow the hint in its error.
