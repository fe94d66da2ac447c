# Prometheus alerting rules for kvd. They expect one job per cluster, with a job name that begins
# with "kvd". docs/guides/troubleshooting.md leads to their procedures. kvd exports the etcd_ and
# grpc_server_ metrics under their etcd names, so alerts written for etcd also work.
groups:
  - name: kvd-cluster
    rules:
      - alert: KvdMembersDown
        expr: |-
          sum by (job) (up{job=~"kvd.*"} == bool 0) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value }} members of {{ $labels.job }} are down or cannot be scraped.'
          description: 'Check the hosts and `journalctl -u kvd`. A starting member can be scraped only at listen-metrics-urls. The cluster stays available as long as it has quorum.'
      # The second half applies if no member reports the number of voters, because all are down or run etcd.
      # A member that is down then counts as a voter, unless it was a learner at each scrape of the last day.
      - alert: KvdQuorumAtRisk
        expr: |-
          (sum by (job) (etcd_server_is_learner{job=~"kvd.*"} == bool 0) < floor(max by (job) (kvd_voters{job=~"kvd.*"} > 0) / 2) + 2 < max by (job) (kvd_voters{job=~"kvd.*"} > 0) and min by (job) (up{job=~"kvd.*"}) == 0) or (sum by (job) (up{job=~"kvd.*"} unless on (job, instance) (etcd_server_is_learner{job=~"kvd.*"} or min_over_time(etcd_server_is_learner{job=~"kvd.*"}[1d])) == 1) < floor(count by (job) (up{job=~"kvd.*"} unless on (job, instance) (etcd_server_is_learner{job=~"kvd.*"} or min_over_time(etcd_server_is_learner{job=~"kvd.*"}[1d])) == 1) / 2) + 2 and min by (job) (up{job=~"kvd.*"} unless on (job, instance) (etcd_server_is_learner{job=~"kvd.*"} or min_over_time(etcd_server_is_learner{job=~"kvd.*"}[1d])) == 1) == 0 unless max by (job) (kvd_voters{job=~"kvd.*"} > 0))
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.job }} has {{ $value }} voters up: quorum is lost, or one more failure will lose it.'
          description: 'Bring a member back. Use disaster recovery only if quorum is lost permanently.'
      - alert: KvdPeerUnreachable
        expr: |-
          sum by (job, instance, To) (rate(etcd_network_peer_sent_failures_total{job=~"kvd.*"}[2m])) > 0.01
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} cannot send messages to member {{ $labels.To }}.'
          description: 'Check the network between the two members, and that the peer port is open.'
      - alert: KvdNoLeader
        expr: |-
          etcd_server_has_leader{job=~"kvd.*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has no leader, so writes and linearizable reads fail.'
          description: 'Run `kvctl status` on another host to see whether only this member or the whole cluster is affected.'
      - alert: KvdLeaderChanges
        expr: |-
          max by (job) (increase(etcd_server_leader_changes_seen_total{job=~"kvd.*"}[15m])) >= 4
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'Frequent leader elections: the leader of {{ $labels.job }} changed {{ $value }} times in 15 minutes.'
          description: 'Check disk latency (etcd_disk_wal_fsync_duration_seconds), network latency and CPU load.'
      - alert: KvdMemberNotReplicating
        expr: |-
          (etcd_server_proposals_committed_total{job=~"kvd.*"} == etcd_server_proposals_committed_total{job=~"kvd.*"} offset 1m) < on (job) group_left max by (job) (etcd_server_proposals_committed_total{job=~"kvd.*"} offset 1m)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} lags behind and receives no log entries.'
          description: 'This is expected while the member receives a snapshot. Otherwise, check the network between the members for a wrong MTU and for one-way packet loss. `kvctl doctor` has details.'
      - alert: KvdHeartbeatsSlow
        expr: |-
          histogram_quantile(0.99, sum by (job, instance, To, le) (rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~"kvd.*"}[5m]))) > 0.15
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The p99 round-trip time from {{ $labels.instance }} to member {{ $labels.To }} is {{ $value }} s.'
          description: 'Check the network. If this latency is expected, raise heartbeat-interval and election-timeout.'
      - alert: KvdCorrupt
        expr: |-
          max by (job, instance) (kvd_corrupt{job=~"kvd.*"}) == 1
        labels:
          severity: critical
        annotations:
          summary: 'A CORRUPT alarm is active for {{ $labels.instance }}: the members'' data differs.'
          description: 'Run `kvctl doctor` before you replace a member. If no quorum agrees, any member may have the only correct copy.'
      - alert: KvdChecksDisagree
        expr: |-
          increase(kvd_corruption_checks_total{job=~"kvd.*", result="disagreed"}[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: 'A corruption check on {{ $labels.instance }} found that the members'' data differs.'
          description: '`kvctl alarm list` names the corrupt member. If an alarm has no `memberID`, no quorum agrees.'
  - name: kvd-requests
    rules:
      - alert: KvdRequestsFail
        expr: |-
          100 * sum by (job, instance, grpc_service, grpc_method) (rate(grpc_server_handled_total{job=~"kvd.*", grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m])) / sum by (job, instance, grpc_service, grpc_method) (rate(grpc_server_handled_total{job=~"kvd.*"}[5m])) > 5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | humanize }}% of {{ $labels.grpc_method }} requests on {{ $labels.instance }} fail.'
          description: 'Check the grpc_code label of grpc_server_handled_total, and the logs.'
      - alert: KvdRequestsSlow
        expr: |-
          histogram_quantile(0.99, sum by (job, instance, type, le) (rate(etcd_server_request_duration_seconds_bucket{job=~"kvd.*"}[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The p99 latency of {{ $labels.type }} requests on {{ $labels.instance }} is {{ $value }} s.'
          description: 'The member logs each slow request with a breakdown of its latency.'
      - alert: KvdProposalsFail
        expr: |-
          rate(etcd_server_proposals_failed_total{job=~"kvd.*"}[15m]) > 5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} proposals per second fail on {{ $labels.instance }}.'
          description: 'Check that the cluster has a leader and quorum, and check disk latency.'
      - alert: KvdOverload
        expr: |-
          sum by (job, instance, class) (rate(kvd_requests_refused_total{job=~"kvd.*"}[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is overloaded: it rejects {{ $value }} requests per second in priority class {{ $labels.class }}.'
          description: 'Find the busiest client with `kvctl top --users --cluster`, or raise max-inflight-requests.'
      - alert: KvdClientsDoNotRead
        expr: |-
          increase(kvd_streams_stalled_total{job=~"kvd.*"}[1h]) > 3
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} closed {{ $value }} streams in the last hour because their clients did not read them.'
          description: 'The member''s logs have the addresses of these clients.'
  - name: kvd-disk
    rules:
      - alert: KvdSyncSlow
        expr: |-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"kvd.*"}[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The p99 WAL fsync latency on {{ $labels.instance }} is {{ $value }} s.'
          description: 'Every write waits for this fsync. Put wal-dir on a dedicated disk.'
      - alert: KvdSyncVerySlow
        expr: |-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"kvd.*"}[5m]))) > 1
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: 'The p99 WAL fsync latency on {{ $labels.instance }} is {{ $value }} s, which is too slow for a leader.'
          description: 'Check the device, and look for other processes that use it.'
      - alert: KvdCommitSlow
        expr: |-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~"kvd.*"}[5m]))) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The p99 database commit latency on {{ $labels.instance }} is {{ $value }} s.'
          description: 'Check the disk. Writes block once kvd_flush_pending_bytes reaches kvd_flush_pending_limit_bytes.'
      - alert: KvdFlushBehind
        expr: |-
          min_over_time(kvd_flush_pending_bytes{job=~"kvd.*"}[10m]) > 0.75 * kvd_flush_pending_limit_bytes{job=~"kvd.*"}
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has {{ $value | humanize1024 }}B waiting to be flushed to its database, and will soon block writes.'
          description: 'Check the disk that holds the data directory.'
  - name: kvd-space
    rules:
      - alert: KvdQuotaLow
        expr: |-
          100 * etcd_mvcc_db_total_size_in_use_in_bytes{job=~"kvd.*"} / (etcd_server_quota_backend_bytes{job=~"kvd.*"} > 0) > 80
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanize }}% of its database quota.'
          description: 'Delete keys, compact, or raise quota-backend-bytes. At 100%, the cluster rejects writes.'
      - alert: KvdIndexQuotaLow
        expr: |-
          100 * kvd_index_bytes{job=~"kvd.*"} / (kvd_index_quota_bytes{job=~"kvd.*"} > 0) > 80
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanize }}% of its index quota.'
          description: 'Delete keys and compact, or raise the memory limit or quota-index-bytes. At 100%, the cluster rejects writes.'
      - alert: KvdNoSpace
        expr: |-
          max by (job, server_id) (etcd_debugging_server_alarms{job=~"kvd.*", alarm_type="NOSPACE"}) == 1
        labels:
          severity: critical
        annotations:
          summary: 'Database space exceeded on member {{ $labels.server_id }}: the cluster rejects writes.'
          description: 'Delete keys and compact. The NOSPACE alarm then clears automatically, unless auto-disarm-nospace is false.'
      - alert: KvdGrowthFast
        expr: |-
          predict_linear(etcd_mvcc_db_total_size_in_use_in_bytes{job=~"kvd.*"}[4h], 4 * 3600) > (etcd_server_quota_backend_bytes{job=~"kvd.*"} > 0) or predict_linear(kvd_index_bytes{job=~"kvd.*"}[4h], 4 * 3600) > (kvd_index_quota_bytes{job=~"kvd.*"} > 0)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'At its current growth rate, {{ $labels.instance }} will reach its database or index quota within four hours.'
          description: 'Check that auto-compaction-retention is set, and find the busiest writer with `kvctl top`.'
      - alert: KvdFileMostlyFree
        expr: |-
          etcd_mvcc_db_total_size_in_use_in_bytes{job=~"kvd.*"} / etcd_mvcc_db_total_size_in_bytes{job=~"kvd.*"} < 0.5 and etcd_mvcc_db_total_size_in_bytes{job=~"kvd.*"} > 1073741824
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'More than half of the database file on {{ $labels.instance }} has been free space for an hour.'
          description: 'Automatic defragmentation has not reclaimed it. Check the logs for the reason, or run `kvctl defrag`.'
      - alert: KvdDefragmentationFails
        expr: |-
          increase(kvd_auto_defragmentations_total{job=~"kvd.*", result="failed"}[2h]) > 1
        labels:
          severity: warning
        annotations:
          summary: 'Automatic defragmentation fails on {{ $labels.instance }}.'
          description: 'The member''s logs give the reason.'
  - name: kvd-process
    rules:
      - alert: KvdDescriptorsLow
        expr: |-
          100 * os_fd_used{job=~"kvd.*"} / os_fd_limit{job=~"kvd.*"} > 80
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanize }}% of its file descriptors.'
          description: 'Raise LimitNOFILE, or find the client that opens so many connections.'
      - alert: KvdRestarts
        expr: |-
          changes(process_start_time_seconds{job=~"kvd.*"}[1h]) > 3
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} restarted {{ $value }} times in the last hour.'
          description: '`journalctl -u kvd` shows why it exited.'
      - alert: KvdCertificateExpires
        expr: |-
          kvd_tls_expiry_timestamp_seconds{job=~"kvd.*"} - time() < 14 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'The {{ $labels.side }} TLS {{ $labels.what }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.'
          description: 'Replace the file. kvd reloads it without a restart.'
      - alert: KvdCertificatesRefused
        expr: |-
          kvd_tls_files_refused{job=~"kvd.*"} > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} rejected its new TLS files and still uses the old ones.'
          description: 'The member''s logs say what is wrong with the new files.'
      - alert: KvdClientCertificateExpires
        expr: |-
          min by (job, user) (kvd_authority_client_certificate_expiry_timestamp_seconds{job=~"kvd.*"} or kvd_authority_client_certificate_attention_expiry_timestamp_seconds{job=~"kvd.*"}) - time() < 14 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'The client certificate of user {{ $labels.user }} in {{ $labels.job }} expires in {{ $value | humanizeDuration }}.'
          description: 'Renew it with `kvctl client-certificate`, or revoke it if it is no longer needed.'
      - alert: KvdClientRenewalOverdue
        expr: |-
          min by (job, user) (kvd_authority_client_certificate_attention_expiry_timestamp_seconds{job=~"kvd.*", condition="overdue"}) - time()
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'The certificate of user {{ $labels.user }} in {{ $labels.job }} has not been renewed, and expires in {{ $value | humanizeDuration }}.'
          description: 'Check `kvd-renew@.timer` and its journal on the application''s host, or revoke the certificate if it is no longer needed.'
      - alert: KvdCAExpires
        expr: |-
          min by (job) (kvd_tls_expiry_timestamp_seconds{job=~"kvd.*", side="peer", what="trusted CA"} and on (job, instance) kvd_authority_signer{job=~"kvd.*"}) - time() < 90 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'The built-in CA of {{ $labels.job }} expires in {{ $value | humanizeDuration }}.'
          description: 'Run `kvctl cluster rotate` on a signer, and give every client new files.'
      - alert: KvdClientCertificateInUseExpires
        expr: |-
          min by (job, user, address) (kvd_authority_client_certificate_in_use_expiry_timestamp_seconds{job=~"kvd.*"}) - time() < 14 * 86400
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'The certificate that user {{ $labels.user }} presents from {{ $labels.address }} expires in {{ $value | humanizeDuration }}.'
          description: 'Renew it with `kvctl client-certificate` unless that has been done, and restart the application.'
      - alert: KvdNoSigner
        expr: |-
          sum by (job) (kvd_authority_signer{job=~"kvd.*"}) == 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'No running member of {{ $labels.job }} holds the CA keys, so certificates cannot be renewed and hosts cannot join.'
          description: 'Start a member that holds the CA keys. If one is running, `journalctl -u kvd` on its host shows whether it failed to unseal them.'
      - alert: KvdRotationUnfinished
        expr: |-
          time() - min by (job) (kvd_authority_rotation_start_timestamp_seconds{job=~"kvd.*"}) > 86400
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'The CA rotation of {{ $labels.job }} began {{ $value | humanizeDuration }} ago, and the old CA is still trusted.'
          description: 'Run `kvctl cluster rotate --status` on a signer to see what it waits for.'
      - alert: KvdClientsRejected
        expr: |-
          max by (job, address, reason) (kvd_tls_client_failing_seconds{job=~"kvd.*"}) >= 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'TLS handshakes from {{ $labels.address }} keep failing: {{ $labels.reason }}.'
          description: 'Give the application a valid certificate and the current CA file, and restart it.'
      - alert: KvdPlainText
        expr: |-
          kvd_insecure_listeners{job=~"kvd.*"} > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has a port without TLS that other hosts can reach.'
          description: 'Use https URLs, or set allow-insecure-listen if the network is trusted.'
      - alert: KvdUnhealthy
        expr: |-
          increase(etcd_server_health_failures{job=~"kvd.*"}[5m]) > 3
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'Health checks fail on {{ $labels.instance }}.'
          description: 'Request /health for the reason, and /readyz?verbose for the individual checks.'
  - name: kvd-backup
    rules:
      - alert: KvdBackupOld
        expr: |-
          time() - max by (job, target) (kvd_backup_last_timestamp_seconds{job=~"kvd.*"}) > 300
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'The backup of {{ $labels.job }} at {{ $labels.target }} is {{ $value | humanizeDuration }} behind.'
          description: 'The leader normally uploads every 5 s. `journalctl -u kvd` on the leader shows why it is stalled.'
      - alert: KvdBackupSnapshotsFail
        expr: |-
          max by (job, target) (kvd_backup_snapshot_consecutive_failures{job=~"kvd.*"}) >= 3
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'Snapshots for the backup of {{ $labels.job }} at {{ $labels.target }} keep failing.'
          description: 'Restores take longer, and old segments cannot expire. `journalctl -u kvd` on the leader gives the reason.'
      - alert: KvdBackupPartsLost
        expr: |-
          time() - max by (job, target, kind) (kvd_backup_last_fault_timestamp_seconds{job=~"kvd.*", kind!="second-writer"}) < 3600
        labels:
          severity: critical
        annotations:
          summary: 'Objects went missing from the backup of {{ $labels.job }} at {{ $labels.target }} within the last hour ({{ $labels.kind }}).'
          description: 'The leader uploads a new snapshot. Find out what deleted the objects. `kvd backup list` shows which points in time can still be restored.'
      - alert: KvdBackupSecondWriter
        expr: |-
          max by (job, target) (kvd_backup_fault{job=~"kvd.*", kind="second-writer"}) == 1
        labels:
          severity: critical
        annotations:
          summary: 'A copy of {{ $labels.job }} is writing to the same backup at {{ $labels.target }}.'
          description: 'Stop the copy, or give it its own backup target. `kvd backup list` shows the generations of both writers.'
      - alert: KvdBackupBroken
        expr: |-
          max by (job, target) (kvd_backup_broken{job=~"kvd.*"}) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'The backup of {{ $labels.job }} at {{ $labels.target }} failed verification.'
          description: '`journalctl -u kvd` on the leader gives the reason. You can repeat the check on any host with `kvd backup verify`.'
      - alert: KvdBackupUnproven
        expr: |-
          time() - max by (job, target) (kvd_backup_proven_timestamp_seconds{job=~"kvd.*"}) > 2 * 86400
        for: 3h
        labels:
          severity: warning
        annotations:
          summary: 'The backup of {{ $labels.job }} at {{ $labels.target }} has not been verified for two days.'
          description: '`journalctl -u kvd` on the leader gives the reason. Until it is fixed, run `kvd backup verify` manually.'
      - alert: KvdRestartPending
        expr: |-
          max by (job, instance) (kvd_restart_pending{job=~"kvd.*"}) == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has been waiting to restart for an hour, and may still run an old version.'
          description: '`kvctl doctor` and `systemctl status kvd` show what it is waiting for.'
  - name: kvd-symptoms
    rules:
      # Generated by "make generate" from internal/health/table.go.
      - alert: KvdDiskHung
        expr: |-
          kvd_symptom{job=~"kvd.*", kind=~"wal-hung|database-hung"} == 1
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: 'A disk write hangs on {{ $labels.instance }} ({{ $labels.kind }}): do not count on this member for quorum.'
          description: '`kvctl doctor` has details. On the member''s host, check the disk (`iostat -x 1`, `journalctl -k`) and which other processes use it. Also check whether the file system is frozen or the volume is detached. The member recovers when the write completes.'
      - alert: KvdLogStalled
        expr: |-
          kvd_symptom{job=~"kvd.*", kind=~"apply-stalled|commit-stalled"} == 1 unless on (job, instance) kvd_symptom{job=~"kvd.*", kind=~"wal-hung|database-hung"} == 1
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: 'The Raft log of {{ $labels.instance }} is stalled ({{ $labels.kind }}), so the member cannot serve writes.'
          description: '`kvctl doctor` has details. For `apply-stalled`, if the member is applying a very large deletion or transaction, wait for it to finish. Otherwise, on the member''s host, check the disk (`iostat -x 1`, `journalctl -k`) and which other processes use it; `journalctl -u kvd` has details. For `commit-stalled`, check the network between its host and the other members for a wrong MTU (`ping -M do -s 1472 HOST` tests 1500 bytes) and for packet loss in one direction: heartbeats are small, and may pass where log entries do not.'
      - alert: KvdDiskOutlier
        expr: |-
          kvd_symptom{job=~"kvd.*", kind="wal-outlier"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'WAL writes on {{ $labels.instance }} take at least ten times as long as on the other voters.'
          description: '`kvctl doctor` has details. On the member''s host, check the disk (`iostat -x 1`, `journalctl -k`) and which other processes use it. The member still counts toward quorum, but its own clients wait for this disk.'
      - alert: KvdDiskNearlyFull
        expr: |-
          kvd_symptom{job=~"kvd.*", kind=~"disk-space-low|inodes-low"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: 'The disk of {{ $labels.instance }} is nearly full ({{ $labels.kind }}), and the member exits when a write fails.'
          description: '`kvctl doctor` has details. For `disk-space-low`, enlarge the volume or delete other files from it (`df -h`). The member exits when a write fails. Do not delete files from its data or WAL directory. For `inodes-low`, enlarge the volume or delete other files from it (`df -i`). The member exits when a write fails. Do not delete files from its data or WAL directory.'
      - alert: KvdConfigCheckFails
        expr: |-
          kvd_config_check_failed{job=~"kvd.*"} == 1 or on (job, instance) kvd_restart_pending{job=~"kvd.*", reason="check"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} fails its configuration check, and may not start again. Detail: {{ $labels.detail }}'
          description: '`kvctl doctor` has details. Before you restart the member or its host, fix the errors that `journalctl -u kvd` and `kvd config check --unit` report there.'
      - alert: KvdPeerDialsFail
        expr: |-
          kvd_symptom{job=~"kvd.*", kind="peer-dials-fail"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} cannot open new connections to another member, so a restarted member may not return.'
          description: '`kvctl doctor` has details. Restart no member until new connections work. Check the firewall and any proxy between the hosts. If connections are allowed, check `journalctl -u kvd` for rejected certificates, and check for a wrong MTU (`ping -M do -s 1472 HOST` tests 1500 bytes).'
      - alert: KvdSnapshotTransfersFail
        expr: |-
          kvd_symptom{job=~"kvd.*", kind="snapshots-fail"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} keeps failing to send a snapshot, so another member cannot catch up.'
          description: '`kvctl doctor` has details. On the receiver''s host, check `journalctl -u kvd` and the free disk space. A proxy between the members must allow large and long requests.'
      - alert: KvdWritesLeftBehind
        expr: |-
          kvd_symptom{job=~"kvd.*", kind="writes-left-behind"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.instance }} has found a member from before a recovery with writes that the cluster lacks.'
          description: '`kvctl doctor` has details. To keep them, see "Writes that were left behind" in the disaster recovery guide; to give them up, rejoin that host, or run `kvctl member remove ID` with that member''s ID on the host that reports it.'
      - alert: KvdRestartUnsafe
        expr: |-
          max by (job, kind) (kvd_symptom{job=~"kvd.*", kind=~"voter-missing|restart-blocked"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'No voter of {{ $labels.job }} should be stopped ({{ $labels.kind }}).'
          description: '`kvctl doctor` has details. For `voter-missing`, stop or replace no other member until the new one votes; on its host, `systemctl status kvd` shows its progress. For `restart-blocked`, resolve this before you stop or upgrade a voter.'
      - alert: KvdDiskSlow
        expr: |-
          kvd_symptom{job=~"kvd.*", kind=~"wal-slow|database-slow"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'The median disk write on {{ $labels.instance }} takes over 100 ms ({{ $labels.kind }}).'
          description: '`kvctl doctor` has details. On the member''s host, check the disk (`iostat -x 1`, `journalctl -k`) and which other processes use it. Use faster disks, or put wal-dir on a dedicated disk.'
      - alert: KvdCPUStarved
        expr: |-
          kvd_symptom{job=~"kvd.*", kind="cpu-starved"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} is starved of CPU, so its requests are slow.'
          description: '`kvctl doctor` has details. On each affected host, check the load and the steal time (`top`), and the service''s CPU quota (`systemctl show kvd -p CPUQuotaPerSecUSec`).'
      - alert: KvdLeaderCouldNotCommit
        expr: |-
          kvd_symptom{job=~"kvd.*", kind="resigned-commit-stalled"} == 1
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} gave up leadership because it could not commit.'
          description: '`kvctl doctor` has details. Check the network between its host and the other members for a wrong MTU (`ping -M do -s 1472 HOST` tests 1500 bytes) and for packet loss in one direction: heartbeats are small, and may pass where log entries do not. This finding clears five minutes after the event.'
      - alert: KvdAuditRecordsLost
        expr: |-
          kvd_symptom{job=~"kvd.*", kind="audit-records-lost"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'The audit log of {{ $labels.instance }} has lost records within the last day.'
          description: '`kvctl doctor` has details. The log output stalled or failed; check journald, the log collector, or the disk of the log file.'
      - alert: KvdWatchersLag
        expr: |-
          kvd_symptom{job=~"kvd.*", kind="watchers-lag"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'Watchers on {{ $labels.instance }} stay unsynced, so their clients receive events late.'
          description: '`kvctl doctor` has details. Check the CPU load on the member''s host (`top`). If it is low, look for a client that reads its events too slowly: `kvctl top --users --cluster` shows which users have watches.'
      - alert: KvdSelfHealingBlocked
        expr: |-
          kvd_self_healing{job=~"kvd.*", state="blocked"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'Self-healing ({{ $labels.mechanism }}) is blocked on {{ $labels.instance }} and needs an operator.'
          description: '`kvctl doctor` has details. Follow the advice in the member''s report, whose commands are for a member''s host; `journalctl -u kvd` on its host has details.'
      # End of the generated section.
