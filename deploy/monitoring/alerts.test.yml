# Run with `make alert-test`. Each rule must fire on its fault, ignore similar harmless cases, and resolve afterwards.
# A check without exp_alerts expects no alert.

rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: member down, ignoring restarts and other jobs
    interval: 1m
    input_series:
      - series: up{job="detcd", instance="a"}
        values: 1 0x8 1x5
      - series: up{job="detcd", instance="b"}
        values: 1x3 0 0 1x9
      - series: up{job="node", instance="c"}
        values: 0x15
    alert_rule_test:
      - {alertname: DetcdMemberDown, eval_time: 3m}
      - alertname: DetcdMemberDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a is down or unreachable.
              cause: The process exited or fails to start, or Prometheus cannot reach it.
              next_step: Read the last line of its server log. Do not stop another member until it is back.
      - {alertname: DetcdMemberDown, eval_time: 11m}

  - name: cluster down only when no member is up
    interval: 1m
    input_series:
      - series: up{job="detcd", instance="a"}
        values: 0x15
      - series: up{job="detcd", instance="b"}
        values: 1x4 0x4 1x5
      - series: up{job="etcd-other", instance="c"}
        values: 1x15
    alert_rule_test:
      - {alertname: DetcdClusterDown, eval_time: 5m}
      - alertname: DetcdClusterDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: detcd, severity: critical}
            exp_annotations:
              summary: All members of detcd are down or unreachable.
              cause: All members exited, or Prometheus cannot reach them.
              next_step: Run `detcdctl endpoint health`. If that also fails, check the server logs and start the members.
      - {alertname: DetcdClusterDown, eval_time: 11m}

  - name: no leader, ignoring a brief election
    interval: 1m
    input_series:
      - series: etcd_server_has_leader{job="detcd", instance="a"}
        values: 1 0 1 0x4 1x5
    alert_rule_test:
      - {alertname: DetcdNoLeader, eval_time: 1m}
      - alertname: DetcdNoLeader
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: critical}
            exp_annotations:
              summary: a has no leader and cannot accept writes.
              cause: The cluster has lost quorum, or this member is partitioned from it.
              next_step: Start the members that are down, and check connectivity between the peer ports.
      - {alertname: DetcdNoLeader, eval_time: 9m}

  - name: frequent leader changes, ignoring a rolling restart
    interval: 1m
    input_series:
      - series: etcd_server_leader_changes_seen_total{job="detcd", instance="a"}
        values: 1x15 2+1x4 6x19 7+1x9 16x20
      - series: etcd_server_leader_changes_seen_total{job="detcd", instance="b"}
        values: 1x15 2+1x4 6x19 7+1x9 16x20
    alert_rule_test:
      - {alertname: DetcdLeaderChangesOften, eval_time: 25m}
      - alertname: DetcdLeaderChangesOften
        eval_time: 51m
        exp_alerts:
          - exp_labels: {job: detcd, severity: warning}
            exp_annotations:
              summary: detcd has frequent leader changes.
              cause: Heartbeats are delayed by a slow disk, CPU starvation or network latency.
              next_step: Check WAL fsync latency and peer round-trip time. If you cannot lower them, raise --election-timeout.
      - {alertname: DetcdLeaderChangesOften, eval_time: 70m}

  - name: member lag, ignoring short lag, other clusters and idle periods
    interval: 1m
    input_series:
      - series: etcd_server_proposals_committed_total{job="detcd", instance="b"}
        values: 9000+9000x20 189000x20
      - series: etcd_server_proposals_applied_total{job="detcd", instance="b"}
        values: 4000+9000x20 189000x20
      - series: etcd_server_proposals_applied_total{job="detcd", instance="a"}
        values: 9000x14 144000+9000x5 189000x20
      - series: etcd_server_proposals_committed_total{job="etcd-other", instance="c"}
        values: 5x40
      - series: etcd_server_proposals_applied_total{job="etcd-other", instance="c"}
        values: 5x40
    alert_rule_test:
      - {alertname: DetcdMemberLags, eval_time: 5m}
      - alertname: DetcdMemberLags
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a is more than a minute behind in applying committed entries.
              cause: Its disk or network cannot keep up, or it is receiving a large snapshot.
              next_step: Run `detcdctl endpoint status --cluster` twice. Replace the member if its lag is growing.
      - {alertname: DetcdMemberLags, eval_time: 16m}
      - {alertname: DetcdMemberLags, eval_time: 35m}

  - name: crash loop, ignoring an upgrade and its rollback
    interval: 1m
    input_series:
      - series: process_start_time_seconds{job="detcd", instance="a"}
        values: 0+60x5 300x40
      - series: process_start_time_seconds{job="detcd", instance="b"}
        values: 0 60 120x40
    alert_rule_test:
      - {alertname: DetcdRestartsOften, eval_time: 3m}
      - alertname: DetcdRestartsOften
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a keeps restarting.
              cause: It is being OOM-killed, its disk is failing, or a liveness probe is killing it.
              next_step: Read its server log from before the last restart, and check the exit reason in its supervisor.
      - {alertname: DetcdRestartsOften, eval_time: 40m}

  - name: failing requests, ignoring low error rates, client errors and streams
    interval: 1m
    input_series:
      - series: grpc_server_handled_total{job="detcd", instance="a", grpc_type="unary", grpc_method="Put", grpc_code="OK"}
        values: 0+90x40
      - series: grpc_server_handled_total{job="detcd", instance="a", grpc_type="unary", grpc_method="Put", grpc_code="ResourceExhausted"}
        values: 0+10x20 200x20
      - series: grpc_server_handled_total{job="detcd", instance="a", grpc_type="unary", grpc_method="Range", grpc_code="OK"}
        values: 0+900x40
      - series: grpc_server_handled_total{job="detcd", instance="a", grpc_type="unary", grpc_method="Range", grpc_code="Unavailable"}
        values: 0+10x40
      - series: grpc_server_handled_total{job="detcd", instance="a", grpc_type="unary", grpc_method="Range", grpc_code="PermissionDenied"}
        values: 0+500x40
      - series: grpc_server_handled_total{job="detcd", instance="a", grpc_type="bidi_stream", grpc_method="Watch", grpc_code="Unavailable"}
        values: 0+10x40
    alert_rule_test:
      - {alertname: DetcdRequestsFail, eval_time: 8m}
      - alertname: DetcdRequestsFail
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: detcd, grpc_method: Put, severity: critical}
            exp_annotations:
              summary: More than 5% of Put requests to detcd are failing.
              cause: A disk is full, the backend quota is exceeded, there is no leader, or clients are exceeding a limit.
              next_step: Check grpc_code in grpc_server_handled_total, and the server logs.
      - {alertname: DetcdRequestsFail, eval_time: 30m}

  - name: 5% of WAL fsyncs are slow
    interval: 1m
    input_series:
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="detcd", instance="a", le="0.128"}
        values: 0+95x20 2000+100x20
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="detcd", instance="a", le="0.256"}
        values: 0+100x41
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="detcd", instance="a", le="+Inf"}
        values: 0+100x41
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="detcd", instance="b", le="0.128"}
        values: 0+100x41
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="detcd", instance="b", le="0.256"}
        values: 0+100x41
      - series: etcd_disk_wal_fsync_duration_seconds_bucket{job="detcd", instance="b", le="+Inf"}
        values: 0+100x41
    alert_rule_test:
      - {alertname: DetcdSlowLog, eval_time: 8m}
      - alertname: DetcdSlowLog
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a has high WAL fsync latency.
              cause: The disk is shared, throttled or failing.
              next_step: If it is the leader, run `detcdctl move-leader`. Put the WAL on a dedicated disk with --wal-dir.
      - {alertname: DetcdSlowLog, eval_time: 30m}

  - name: 5% of backend commits are slow
    interval: 1m
    input_series:
      - series: etcd_disk_backend_commit_duration_seconds_bucket{job="detcd", instance="a", le="0.512"}
        values: 0+95x20 2000+100x20
      - series: etcd_disk_backend_commit_duration_seconds_bucket{job="detcd", instance="a", le="1.024"}
        values: 0+100x41
      - series: etcd_disk_backend_commit_duration_seconds_bucket{job="detcd", instance="a", le="+Inf"}
        values: 0+100x41
      - series: etcd_disk_backend_commit_duration_seconds_bucket{job="detcd", instance="b", le="0.512"}
        values: 0+100x41
      - series: etcd_disk_backend_commit_duration_seconds_bucket{job="detcd", instance="b", le="1.024"}
        values: 0+100x41
      - series: etcd_disk_backend_commit_duration_seconds_bucket{job="detcd", instance="b", le="+Inf"}
        values: 0+100x41
    alert_rule_test:
      - {alertname: DetcdSlowStore, eval_time: 8m}
      - alertname: DetcdSlowStore
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a has high backend commit latency.
              cause: The data directory's disk is shared, throttled or failing.
              next_step: Check for other I/O on that disk, or move the member to a faster disk.
      - {alertname: DetcdSlowStore, eval_time: 30m}

  - name: store near its quota until defragmented
    interval: 1m
    input_series:
      - series: etcd_mvcc_db_total_size_in_bytes{job="detcd", instance="a"}
        values: 79x9 81x9 30x5
      - series: etcd_server_quota_backend_bytes{job="detcd", instance="a"}
        values: 100x25
    alert_rule_test:
      - {alertname: DetcdStoreNearQuota, eval_time: 12m}
      - alertname: DetcdStoreNearQuota
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a has used more than 80% of its backend quota.
              cause: History is not being compacted, the store needs defragmentation, or the data has grown.
              next_step: Run `detcdctl compact` and `detcdctl defrag`, or raise --quota-backend-bytes.
      - {alertname: DetcdStoreNearQuota, eval_time: 21m}

  - name: NOSPACE raises one alert per cluster until disarmed
    interval: 1m
    input_series:
      - series: etcd_debugging_server_alarms{job="detcd", instance="a", alarm_type="NOSPACE"}
        values: _ _ 1 1 0
      - series: etcd_debugging_server_alarms{job="detcd", instance="b", alarm_type="NOSPACE"}
        values: _ _ 1 1 0
      - series: etcd_debugging_server_alarms{job="detcd", instance="a", alarm_type="CORRUPT"}
        values: 1x4
    alert_rule_test:
      - {alertname: DetcdStoreFull, eval_time: 1m}
      - alertname: DetcdStoreFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: detcd, severity: critical}
            exp_annotations:
              summary: detcd has a NOSPACE alarm and rejects writes.
              cause: A member's store has reached the backend quota.
              next_step: Run `detcdctl compact`, `detcdctl defrag --cluster`, then `detcdctl alarm disarm`.
      - {alertname: DetcdStoreFull, eval_time: 4m}

  - name: CORRUPT raises one alert per cluster until disarmed
    interval: 1m
    input_series:
      - series: etcd_debugging_server_alarms{job="detcd", instance="a", alarm_type="CORRUPT"}
        values: _ _ 1 1 0
      - series: etcd_debugging_server_alarms{job="detcd", instance="b", alarm_type="CORRUPT"}
        values: _ _ 1 1 0
      - series: etcd_debugging_server_alarms{job="detcd", instance="a", alarm_type="NOSPACE"}
        values: 1x4
    alert_rule_test:
      - {alertname: DetcdMembersDiffer, eval_time: 1m}
      - alertname: DetcdMembersDiffer
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: detcd, severity: critical}
            exp_annotations:
              summary: Members of detcd have inconsistent data (CORRUPT alarm).
              cause: Members have diverged, or the only member has corrupt values.
              next_step: Find the inconsistent member in the leader's log, repair it, then run `detcdctl alarm disarm`.
      - {alertname: DetcdMembersDiffer, eval_time: 4m}

  - name: members have different leases, users or roles
    interval: 1m
    input_series:
      - series: etcd_server_metadata_mismatches{job="detcd", instance="a"}
        values: 0x10 1x10
    alert_rule_test:
      - {alertname: DetcdMetadataDiffers, eval_time: 9m}
      - alertname: DetcdMetadataDiffers
        eval_time: 18m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a has other leases, users or roles than a follower.
              cause: Members have diverged.
              next_step: Find the follower in the leader's log, and repair the member that is wrong.

  - name: a member uses over 60% of its memory limit
    interval: 1m
    input_series:
      - series: etcd_server_memory_anonymous_bytes{job="detcd", instance="a"}
        values: 59x10 61x10
      - series: etcd_server_memory_limit_bytes{job="detcd", instance="a"}
        values: 100x22
    alert_rule_test:
      - {alertname: DetcdMemoryNearLimit, eval_time: 9m}
      - alertname: DetcdMemoryNearLimit
        eval_time: 18m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a uses over 60% of its memory limit, and refuses new keys at 70%.
              cause: Keys, history, leases or connections have grown.
              next_step: Compact, delete keys, or raise the memory limit of all members.

  - name: a quick repair warns for an hour, and one that waits is critical
    interval: 1m
    input_series:
      - series: etcd_store_corrupt{job="detcd", instance="a"}
        values: 0 0 1 0x70
      - series: etcd_store_repairs_total{job="detcd", instance="a"}
        values: 2 2 2 3x70
      - series: etcd_store_corrupt{job="detcd", instance="b"}
        values: 0 0 1x70
    alert_rule_test:
      - {alertname: DetcdStoreRepaired, eval_time: 2m}
      - alertname: DetcdStoreRepaired
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a has repaired corrupt data within the last hour.
              cause: Its disk or memory corrupted data.
              next_step: Check the kernel log and the disk's health, and replace the hardware if it happens again.
      - {alertname: DetcdStoreRepaired, eval_time: 70m}
      - {alertname: DetcdStoreCorrupt, eval_time: 6m}
      - alertname: DetcdStoreCorrupt
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: detcd, instance: b, severity: critical}
            exp_annotations:
              summary: b has a corrupt store that it has not repaired.
              cause: No peer has an intact store, or the member has reached its limit of repairs per hour.
              next_step: Read the member's log, which names the cause.

  - name: an hour of failed starts or a port conflict, ignoring old failures
    interval: 1m
    input_series:
      - series: etcd_listener_failure_total{job="detcd", instance="a"}
        values: 0x19 stale _x59 0x30
      - series: etcd_bootstrap_errors_total{job="detcd", instance="a", reason="wal"}
        values: _x80 1x30
      - series: etcd_listener_failure_total{job="detcd", instance="b"}
        values: 0x39 1x70
      - series: etcd_listener_failure_total{job="detcd", instance="c"}
        values: 2x19 stale _x59 2x30
    alert_rule_test:
      - {alertname: DetcdStartsFailed, eval_time: 1m}
      - {alertname: DetcdStartsFailed, eval_time: 19m}
      - alertname: DetcdStartsFailed
        eval_time: 41m
        exp_alerts:
          - exp_labels: {job: detcd, instance: b, severity: warning}
            exp_annotations:
              summary: b is running again after failed starts.
              cause: A port was in use, its data directory failed a startup check, or the cluster rejected it.
              next_step: Follow the hint in the fatal entries of its server log, or the next start may fail too.
      - alertname: DetcdStartsFailed
        eval_time: 81m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a is running again after failed starts.
              cause: A port was in use, its data directory failed a startup check, or the cluster rejected it.
              next_step: Follow the hint in the fatal entries of its server log, or the next start may fail too.
      - {alertname: DetcdStartsFailed, eval_time: 100m}

  - name: snapshots that keep failing, ignoring one retry
    interval: 1m
    input_series:
      - series: etcd_network_snapshot_send_failures{job="detcd", instance="a", To="b1"}
        values: _x4 1+1x9 10x50
      - series: etcd_network_snapshot_send_failures{job="detcd", instance="a", To="c2"}
        values: _x4 1x5 2x54
    alert_rule_test:
      - {alertname: DetcdSnapshotsFail, eval_time: 8m}
      - alertname: DetcdSnapshotsFail
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: detcd, To: b1, severity: warning}
            exp_annotations:
              summary: The leader of detcd repeatedly fails to send a snapshot to member b1.
              cause: The member's disk is full, or its link stalls or cuts long transfers. It cannot catch up.
              next_step: Read the error in the server logs of the leader and the member, and check the member's free space.
      - {alertname: DetcdSnapshotsFail, eval_time: 50m}

  - name: a snapshot every ten minutes, ignoring two in an hour
    interval: 1m
    input_series:
      - series: etcd_network_snapshot_send_success{job="detcd", instance="a", To="b1"}
        values: 1x9 2x9 3x9 4x9 5x80
      - series: etcd_network_snapshot_send_success{job="detcd", instance="a", To="c2"}
        values: 1x9 2x9 3x100
    alert_rule_test:
      - {alertname: DetcdSnapshotsRepeat, eval_time: 25m}
      - alertname: DetcdSnapshotsRepeat
        eval_time: 45m
        exp_alerts:
          - exp_labels: {job: detcd, To: b1, severity: warning}
            exp_annotations:
              summary: Member b1 of detcd keeps needing snapshots.
              cause: It falls behind again while it installs one, or it exits before it has finished.
              next_step: Read its server log. If it is only slow, raise --snapshot-catchup-entries and --max-wals on all members.
      - {alertname: DetcdSnapshotsRepeat, eval_time: 100m}

  - name: a slow start for an hour, ignoring a fast one
    interval: 1m
    input_series:
      - series: etcd_bootstrap_ready_seconds{job="detcd", instance="a"}
        values: 2x69 stale _x2 130x80
      - series: etcd_bootstrap_ready_seconds{job="detcd", instance="b"}
        values: 2x69 40x83
    alert_rule_test:
      - {alertname: DetcdSlowStart, eval_time: 65m}
      - alertname: DetcdSlowStart
        eval_time: 75m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a took more than a minute to start.
              cause: It waited for a quorum, imported or repaired its store, or read a large store from a slow disk.
              next_step: Find the longest gap in its server log before `ready to serve client requests`. Give startup probes more time than that.
      - {alertname: DetcdSlowStart, eval_time: 140m}

  - name: each start on an unsupported architecture for an hour
    interval: 1m
    input_series:
      - series: etcd_unsupported_arch_runs_total{job="detcd", instance="a"}
        values: 1x79 2x10
      - series: etcd_unsupported_arch_runs_total{job="detcd", instance="b"}
        values: 0x90
    alert_rule_test:
      - alertname: DetcdUnsupportedArchitecture
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a has started on an unsupported architecture.
              cause: ETCD_UNSUPPORTED_ARCH lets it run on a CPU on which it is not tested.
              next_step: Move the member to amd64 or arm64, and keep backups until then.
      - {alertname: DetcdUnsupportedArchitecture, eval_time: 70m}
      - alertname: DetcdUnsupportedArchitecture
        eval_time: 85m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a has started on an unsupported architecture.
              cause: ETCD_UNSUPPORTED_ARCH lets it run on a CPU on which it is not tested.
              next_step: Move the member to amd64 or arm64, and keep backups until then.

  - name: certificate with 13 days left until renewed, ignoring one with 15 days
    interval: 1m
    input_series:
      - series: etcd_network_tls_certificate_expiry_timestamp_seconds{job="detcd", instance="a", file="s.pem", serial="1"}
        values: 1123200x9 stale
      - series: etcd_network_tls_certificate_expiry_timestamp_seconds{job="detcd", instance="a", file="s.pem", serial="2"}
        values: _x10 7776000x5
      - series: etcd_network_tls_certificate_expiry_timestamp_seconds{job="detcd", instance="a", file="ca.pem", serial="3"}
        values: 1296000x15
    alert_rule_test:
      - alertname: DetcdCertificateEndsSoon
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, file: s.pem, severity: warning}
            exp_annotations:
              summary: s.pem on a expires within 14 days or has expired.
              cause: A certificate in this file was not renewed.
              next_step: Replace the certificate files in place. No restart is needed.
      - {alertname: DetcdCertificateEndsSoon, eval_time: 11m}

  - name: unusable certificate files, ignoring a brief mismatch during rotation
    interval: 1m
    input_series:
      - series: etcd_network_tls_files_unusable{job="detcd", instance="a", port="client"}
        values: 0 1 0 1x9 0x5
    alert_rule_test:
      - {alertname: DetcdCertificateUnusable, eval_time: 1m}
      - alertname: DetcdCertificateUnusable
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a cannot load its new TLS certificates.
              cause: A file is corrupt, or the key does not match the certificate. The previous certificates are still in use.
              next_step: Follow the hint in its server log before you restart it.
      - {alertname: DetcdCertificateUnusable, eval_time: 14m}

  - name: disk full until space is freed
    interval: 1m
    input_series:
      - series: etcd_disk_full{job="detcd", instance="a"}
        values: 0 1 0 1 1 1 0
      - series: etcd_disk_full{job="detcd", instance="b"}
        values: 0x6
    alert_rule_test:
      - {alertname: DetcdDiskFull, eval_time: 1m}
      - alertname: DetcdDiskFull
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: critical}
            exp_annotations:
              summary: a rejects writes because its disk is full.
              cause: The file system of its data directory or WAL directory has no space left.
              next_step: Free space on that file system, or delete keys, then run `detcdctl compaction` and `detcdctl defrag`. No restart is needed.
      - {alertname: DetcdDiskFull, eval_time: 6m}

  - name: prefix quota rejections do not count as failing requests
    interval: 1m
    input_series:
      - series: grpc_server_handled_total{job="detcd", instance="a", grpc_type="unary", grpc_method="Put", grpc_code="ResourceExhausted"}
        values: 0+100x30
      - series: etcd_server_prefix_refusals_total{job="detcd", instance="a", prefix="/a/", resource="rate"}
        values: 0+100x30
    alert_rule_test:
      - {alertname: DetcdRequestsFail, eval_time: 20m}

  - name: DetcdBackupLags fires only beyond its threshold
    interval: 1m
    input_series:
      - series: etcd_backup_lag_seconds{job="detcd", instance="a"}
        values: 5x10 65+60x20
    alert_rule_test:
      - {alertname: DetcdBackupLags, eval_time: 14m}
      - alertname: DetcdBackupLags
        eval_time: 25m
        exp_alerts:
          - exp_labels: {job: detcd, severity: critical}
            exp_annotations:
              summary: The backup of detcd lacks recent writes.
              cause: The bucket is unreachable or slow, the credentials are wrong, or the leader has no --backup-url.
              next_step: Search the leader's server log for `backup failed`, and follow the hint.

  - name: DetcdBackupUnverified fires only beyond its threshold
    interval: 5m
    input_series:
      - series: etcd_backup_last_verified_timestamp_seconds{job="detcd", instance="a"}
        values: 3600x700
    alert_rule_test:
      - {alertname: DetcdBackupUnverified, eval_time: 49h}
      - alertname: DetcdBackupUnverified
        eval_time: 51h
        exp_alerts:
          - exp_labels: {job: detcd, severity: warning}
            exp_annotations:
              summary: No restore of the backup of detcd was verified in two days.
              cause: The scheduled verification fails, or there is none.
              next_step: Run `detcdutl backup verify URL`, and schedule it daily.

  - name: DetcdBackupDamaged fires only beyond its threshold
    interval: 1m
    input_series:
      - series: etcd_backup_damaged{job="detcd", instance="a"}
        values: 0x30
      - series: etcd_backup_verification_failed{job="detcd", instance="a"}
        values: 0x30
      - series: etcd_backup_damage_found_total{job="detcd", instance="a"}
        values: 0x10 1x20
    alert_rule_test:
      - {alertname: DetcdBackupDamaged, eval_time: 10m}
      - alertname: DetcdBackupDamaged
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: detcd, severity: critical}
            exp_annotations:
              summary: The backup of detcd has lost an object or failed a verification.
              cause: An object was deleted, truncated or altered. The leader uploads a new snapshot, but older restore points may be lost.
              next_step: Run `detcdutl backup verify URL --all`, and check the lifecycle rules and what else writes to the bucket.

  - name: DetcdBackupAhead fires while any member reports it
    interval: 1m
    input_series:
      - series: etcd_backup_ahead{job="detcd", instance="a"}
        values: 0x10 1x10 0x10
      - series: etcd_backup_ahead{job="detcd", instance="b"}
        values: 0x32
    alert_rule_test:
      - {alertname: DetcdBackupAhead, eval_time: 10m}
      - alertname: DetcdBackupAhead
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: detcd, severity: critical}
            exp_annotations:
              summary: The backup of detcd has writes that the cluster lacks.
              cause: The cluster was forced or rolled back to a state before its backup, or a copy of it uses the same archive.
              next_step: Run `detcdutl backup list URL`, and restore the previous timeline if you need its writes.
      - {alertname: DetcdBackupAhead, eval_time: 25m}

  - name: DetcdBackupSnapshotOld fires only beyond its threshold
    interval: 1m
    input_series:
      - series: etcd_backup_last_snapshot_timestamp_seconds{job="detcd", instance="a"}
        values: 60x200
      - series: etcd_backup_snapshot_interval_seconds{job="detcd", instance="a"}
        values: 3600x200
    alert_rule_test:
      - {alertname: DetcdBackupSnapshotOld, eval_time: 155m}
      - alertname: DetcdBackupSnapshotOld
        eval_time: 170m
        exp_alerts:
          - exp_labels: {job: detcd, severity: warning}
            exp_annotations:
              summary: The backup of detcd lacks a recent snapshot.
              cause: Snapshots fail, so restores take longer and nothing expires.
              next_step: Run `detcdctl backup snapshot`, and follow the hint in its error.

  - name: DetcdMemberSick fires once for a member, and not for a short stall
    interval: 30s
    input_series:
      - series: etcd_server_member_sick{job="detcd", instance="a", server_id="b2", cause="disk"}
        values: 1 1 stale _x17 1x20
      - series: etcd_server_member_sick{job="detcd", instance="b", server_id="b2", cause="disk"}
        values: _x20 1x20
    alert_rule_test:
      - {alertname: DetcdMemberSick, eval_time: 4m}
      - alertname: DetcdMemberSick
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: detcd, server_id: b2, cause: disk, severity: warning}
            exp_annotations:
              summary: "Member b2 of detcd is sick: disk."
              cause: It is much slower than its peers, or cut off from them. Clients may not notice until another member fails.
              next_step: Run `detcdctl endpoint status --cluster --explain`, and repair or replace the member.

  - name: DetcdOverloaded names the client, and does not fire for one burst
    interval: 30s
    input_series:
      - series: etcd_server_client_requests_shed_total{job="detcd", instance="a", client="10.0.0.7"}
        values: 9 9 stale _x17 1+50x20
    alert_rule_test:
      - {alertname: DetcdOverloaded, eval_time: 4m}
      - alertname: DetcdOverloaded
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, client: 10.0.0.7, severity: warning}
            exp_annotations:
              summary: "a is overloaded, and sheds requests from 10.0.0.7."
              cause: Clients send more than the CPU or the disks can serve. The heaviest get `too many requests`.
              next_step: Run `detcdctl top`, and reduce that client's load or give the members more resources.
