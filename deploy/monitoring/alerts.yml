# Alerts for clusters of detcd, of etcd, and of both: docs/reference/alerts.md.
# Each cluster is one job with "etcd" in its name.

groups:
  - name: detcd
    rules:
      - alert: DetcdMemberDown
        expr: up{job=~".*etcd.*"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          cause: The process has ended, its starts are refused, or Prometheus cannot reach it.
          next_step: Read the last line of its log. Stop no other member until it is back.

      # Nobody is left to say that there is no leader.
      - alert: DetcdClusterDown
        expr: max by (job) (up{job=~".*etcd.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No member of {{ $labels.job }} answers."
          cause: All members have ended, or Prometheus is cut off from them.
          next_step: Run `detcdctl endpoint health`. If that fails too, read the logs and start the members.

      - alert: DetcdNoLeader
        expr: etcd_server_has_leader{job=~".*etcd.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader and takes no writes."
          cause: It does not reach a majority of the voters.
          next_step: Start the members that are down, and check the network between the peer ports.

      # Restarting five members one by one may change the leader five times.
      - alert: DetcdLeaderChangesOften
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total{job=~".*etcd.*"}[15m])) > 6
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} keeps changing its leader."
          cause: Heartbeats come late, because of a slow disk, a busy processor or the network.
          next_step: Look at the times of syncs and round trips. Raise --election-timeout if they must stay so.

      # Lag is measured in time: no number of entries suits both busy and idle clusters.
      - alert: DetcdMemberLags
        expr: |
          etcd_server_proposals_applied_total{job=~".*etcd.*"}
            < on (job) group_left ()
          max by (job) (etcd_server_proposals_committed_total{job=~".*etcd.*"} offset 1m)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is more than a minute behind."
          cause: Its disk or network does not keep up, or it is receiving a large snapshot.
          next_step: Compare `detcdctl endpoint status --cluster` twice. Replace the member if the gap grows.

      # Such a member is never down for long enough to raise DetcdMemberDown.
      - alert: DetcdRestartsOften
        expr: changes(process_start_time_seconds{job=~".*etcd.*"}[30m]) > 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps restarting."
          cause: It runs out of memory, its disk fails, or a probe has it killed.
          next_step: Read its log before the latest start, and ask its supervisor why it ended.

      # Streams end with errors when clients leave, and the other codes are the client's mistakes. So is being beyond the quota of a prefix.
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
          summary: "More than 5 % of {{ $labels.grpc_method }} requests to {{ $labels.job }} fail."
          cause: A disk or the store is full, there is no leader, or clients ask more than they may.
          next_step: Look at grpc_code in grpc_server_handled_total, and at the logs of the members.

      # 0.128 is the bound of a bucket, and the first above the usual heartbeat of 100 ms.
      - alert: DetcdSlowLog
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*"}[5m])) > 0.128
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} syncs its log slowly."
          cause: The disk is shared, throttled or failing.
          next_step: If it leads, run `detcdctl move-leader`. Give the log a disk of its own with --wal-dir.

      - alert: DetcdSlowStore
        expr: histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*etcd.*"}[5m])) > 0.512
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} commits its store slowly."
          cause: The disk of the data directory is shared, throttled or failing.
          next_step: Find out what else uses that disk, or move the member to a faster one.

      - alert: DetcdStoreNearQuota
        expr: etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*"} / etcd_server_quota_backend_bytes{job=~".*etcd.*"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used more than 80 % of its quota."
          cause: History is not compacted, free pages are not given back, or the data has grown.
          next_step: Run `detcdctl compact` and `detcdctl defrag`, or raise --quota-backend-bytes.

      - alert: DetcdStoreFull
        expr: max by (job) (etcd_debugging_server_alarms{job=~".*etcd.*", alarm_type="NOSPACE"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} takes no more writes."
          cause: A store has reached its quota.
          next_step: Run `detcdctl compact`, `detcdctl defrag --cluster`, then `detcdctl alarm disarm`.

      # Members are compared only if asked to, with --corrupt-check-time for instance.
      - alert: DetcdMembersDiffer
        expr: max by (job) (etcd_debugging_server_alarms{job=~".*etcd.*", alarm_type="CORRUPT"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "Members of {{ $labels.job }} hold different data."
          cause: A disk returned other bytes than were written, or a data directory was changed.
          next_step: Replace the member that `detcdctl alarm list` names, then run `detcdctl alarm disarm`.

  # etcd does not have these metrics, so its members never raise these alerts.
  - name: detcd-only
    rules:
      # A reason has no series until it occurs, so increase() would miss its first time. This sum begins at 0.
      - record: instance:etcd_failed_starts:sum
        expr: sum by (job, instance) ({__name__=~"etcd_bootstrap_errors_total|etcd_listener_failure_total", job=~".*etcd.*"})

      # The counts outlive the process and are told by the next start that succeeds, which may be hours later.
      - alert: DetcdStartsFailed
        expr: instance:etcd_failed_starts:sum > last_over_time(instance:etcd_failed_starts:sum[1d] offset 15m)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs again after starts that failed."
          cause: A port was taken, or its data directory or its cluster refused it.
          next_step: Follow the hint of the fatal lines in its log, or the next start may fail too.

      - alert: DetcdDiskFull
        expr: max by (job, instance) (etcd_disk_full{job=~".*etcd.*"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes because its disk is full."
          cause: The file system of its data directory or WAL directory has no space left.
          next_step: Free space on that file system, or delete keys, then run `detcdctl compaction` and `detcdctl defrag`. No restart is needed.

      - alert: DetcdCertificateEndsSoon
        expr: min by (job, instance, file) (etcd_network_tls_certificate_expiry_timestamp_seconds{job=~".*etcd.*"}) - time() < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} of {{ $labels.instance }} ends within two weeks, or has ended."
          cause: A certificate in this file was not renewed.
          next_step: Put new files where the old ones are. No restart is needed.

      - alert: DetcdCertificateUnusable
        expr: max by (job, instance) (etcd_network_tls_files_unusable{job=~".*etcd.*"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its new certificates."
          cause: A file is damaged, or key and certificate do not belong together. The earlier ones are still in use.
          next_step: Follow the hint in its log before you restart it.
