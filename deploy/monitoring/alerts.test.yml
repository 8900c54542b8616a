# `make alert-test`: each rule fires, stays quiet for what only looks like its fault, and ends with the fault.
# A check without exp_alerts expects none.

rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a member is down; not for a restart, nor for another service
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
              summary: a does not answer.
              cause: The process has ended, its starts are refused, or Prometheus cannot reach it.
              next_step: Read the last line of its log. Stop no other member until it is back.
      - {alertname: DetcdMemberDown, eval_time: 11m}

  - name: all members are down; not while one answers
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
              summary: No member of detcd answers.
              cause: All members have ended, or Prometheus is cut off from them.
              next_step: Run `detcdctl endpoint health`. If that fails too, read the logs and start the members.
      - {alertname: DetcdClusterDown, eval_time: 11m}

  - name: there is no leader; not for an election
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
              summary: a has no leader and takes no writes.
              cause: It does not reach a majority of the voters.
              next_step: Start the members that are down, and check the network between the peer ports.
      - {alertname: DetcdNoLeader, eval_time: 9m}

  - name: leaders keep changing; not for a rolling restart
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
              summary: detcd keeps changing its leader.
              cause: Heartbeats come late, because of a slow disk, a busy processor or the network.
              next_step: Look at the times of syncs and round trips. Raise --election-timeout if they must stay so.
      - {alertname: DetcdLeaderChangesOften, eval_time: 70m}

  - name: a member lags; not by seconds, nor behind another cluster, nor when idle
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
              summary: a is more than a minute behind.
              cause: Its disk or network does not keep up, or it is receiving a large snapshot.
              next_step: Compare `detcdctl endpoint status --cluster` twice. Replace the member if the gap grows.
      - {alertname: DetcdMemberLags, eval_time: 16m}
      - {alertname: DetcdMemberLags, eval_time: 35m}

  - name: a member keeps restarting; not for an upgrade that is taken back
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
              cause: It runs out of memory, its disk fails, or a probe has it killed.
              next_step: Read its log before the latest start, and ask its supervisor why it ended.
      - {alertname: DetcdRestartsOften, eval_time: 40m}

  - name: requests fail; not a few, nor wrong ones, nor streams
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
              summary: More than 5 % of Put requests to detcd fail.
              cause: A disk or the store is full, there is no leader, or clients ask more than they may.
              next_step: Look at grpc_code in grpc_server_handled_total, and at the logs of the members.
      - {alertname: DetcdRequestsFail, eval_time: 30m}

  - name: one sync in twenty is slow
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
              summary: a syncs its log slowly.
              cause: The disk is shared, throttled or failing.
              next_step: If it leads, run `detcdctl move-leader`. Give the log a disk of its own with --wal-dir.
      - {alertname: DetcdSlowLog, eval_time: 30m}

  - name: one commit in twenty is slow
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
              summary: a commits its store slowly.
              cause: The disk of the data directory is shared, throttled or failing.
              next_step: Find out what else uses that disk, or move the member to a faster one.
      - {alertname: DetcdSlowStore, eval_time: 30m}

  - name: a store nears its quota, and is defragmented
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
              summary: a has used more than 80 % of its quota.
              cause: History is not compacted, free pages are not given back, or the data has grown.
              next_step: Run `detcdctl compact` and `detcdctl defrag`, or raise --quota-backend-bytes.
      - {alertname: DetcdStoreNearQuota, eval_time: 21m}

  - name: NOSPACE is one alert, until it is disarmed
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
              summary: detcd takes no more writes.
              cause: A store has reached its quota.
              next_step: Run `detcdctl compact`, `detcdctl defrag --cluster`, then `detcdctl alarm disarm`.
      - {alertname: DetcdStoreFull, eval_time: 4m}

  - name: CORRUPT is one alert, until it is disarmed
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
              summary: Members of detcd hold different data.
              cause: A disk returned other bytes than were written, or a data directory was changed.
              next_step: Replace the member that `detcdctl alarm list` names, then run `detcdctl alarm disarm`.
      - {alertname: DetcdMembersDiffer, eval_time: 4m}

  - name: starts failed for an hour, or a port was taken; not long ago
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
              summary: b runs again after starts that failed.
              cause: A port was taken, or its data directory or its cluster refused it.
              next_step: Follow the hint of the fatal lines in its log, or the next start may fail too.
      - alertname: DetcdStartsFailed
        eval_time: 81m
        exp_alerts:
          - exp_labels: {job: detcd, instance: a, severity: warning}
            exp_annotations:
              summary: a runs again after starts that failed.
              cause: A port was taken, or its data directory or its cluster refused it.
              next_step: Follow the hint of the fatal lines in its log, or the next start may fail too.
      - {alertname: DetcdStartsFailed, eval_time: 100m}

  - name: a certificate has 13 days left, and is renewed; not with 15 days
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
              summary: s.pem of a ends within two weeks, or has ended.
              cause: A certificate in this file was not renewed.
              next_step: Put new files where the old ones are. No restart is needed.
      - {alertname: DetcdCertificateEndsSoon, eval_time: 11m}

  - name: new files do not fit; not between the copies of key and certificate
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
              summary: a cannot use its new certificates.
              cause: A file is damaged, or key and certificate do not belong together. The earlier ones are still in use.
              next_step: Follow the hint in its log before you restart it.
      - {alertname: DetcdCertificateUnusable, eval_time: 14m}

  - name: a disk that stays full, until space is freed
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
              summary: a refuses writes because its disk is full.
              cause: The file system of its data directory or WAL directory has no space left.
              next_step: Free space on that file system, or delete keys, then run `detcdctl compaction` and `detcdctl defrag`. No restart is needed.
      - {alertname: DetcdDiskFull, eval_time: 6m}

  - name: a team at its quota
    interval: 1m
    input_series:
      - series: grpc_server_handled_total{job="detcd", instance="a", grpc_type="unary", grpc_method="Put", grpc_code="ResourceExhausted"}
        values: 0+100x30
      - series: etcd_server_prefix_refusals_total{job="detcd", instance="a", prefix="/a/", resource="rate"}
        values: 0+100x30
    alert_rule_test:
      - {alertname: DetcdRequestsFail, eval_time: 20m}
