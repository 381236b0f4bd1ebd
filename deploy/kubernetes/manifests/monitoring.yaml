# Rendered from the chart by deploy/kubernetes/check.sh --write. See docs/operate/kubernetes.md.
---
# Source: eggsfs/templates/monitoring.yaml
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: eggsfs
  namespace: eggsfs
  labels:
    app.kubernetes.io/instance: eggsfs
    app.kubernetes.io/name: eggsfs
spec:
  # Alert rules for Prometheus (`rule_files`). monitoring/prometheus.yml has the targets that they need.
  # The label eggsfs_cluster of the targets keeps clusters apart. One cluster needs none.
  # Only the leader of the registry shows the figures of the cluster. `eggsctl doctor` says what to do about an alert.
  groups:
    - name: eggsfs
      rules:
        - alert: EggsDataLost
          expr: max by (eggsfs_cluster) (eggs_shuckle_lost_spans) > 0
          labels: { severity: critical }
          annotations: { summary: "Files have lost more blocks than their parity: `eggsctl verify -r / --history` names them" }
        - alert: EggsFilesUnreadable
          expr: max by (eggsfs_cluster) (eggs_shuckle_unreadable_files) > 0
          labels: { severity: critical }
          annotations: { summary: "{{ $value }} files cannot be read until disks are back" }
        - alert: EggsUnavailable
          expr: max by (eggsfs_cluster) (eggs_shuckle_health) == 2
          for: 30s
          labels: { severity: critical }
          annotations: { summary: "Some names, or all data, cannot be reached" }
        # The health ignores a change of leaders that takes under five seconds, however often it happens.
        - alert: EggsLeadersUnstable
          expr: |
            max by (eggsfs_cluster) (eggs_shuckle_shards{state="stale"}) > 0
            and max by (eggsfs_cluster) (eggs_shuckle_health) < 2
          for: 2m
          labels: { severity: critical }
          annotations: { summary: "Shards keep losing their leaders: look for a slow disk or network" }
        - alert: EggsRegistryWithoutLeader
          expr: |
            count by (eggsfs_cluster) (up{eggsfs_cluster!=""}) unless count by (eggsfs_cluster) (eggs_shuckle_health)
            or (absent(eggs_shuckle_health) unless on () up{eggsfs_cluster!=""})
          for: 1m
          labels: { severity: critical }
          annotations: { summary: "No host reports on the cluster" }
        - alert: EggsNoRedundancy
          expr: max by (eggsfs_cluster) (eggs_shuckle_files_without_redundancy) > 0
          for: 5m
          labels: { severity: critical }
          annotations: { summary: "{{ $value }} files cannot lose another disk" }
        - alert: EggsRepairAwaitsDecision
          expr: max by (eggsfs_cluster) (eggs_shuckle_disks_awaiting_decision) > 0
          for: 5m
          labels: { severity: critical }
          annotations: { summary: "{{ $value }} disks are down, and their repair will not begin by itself" }
        - alert: EggsNoJanitor
          expr: max by (eggsfs_cluster) (eggs_shuckle_janitor_alive) == 0
          for: 5m
          labels: { severity: warning }
          annotations: { summary: "No janitor runs: nothing is repaired, and lost data is not noticed" }
        - alert: EggsDegraded
          expr: max by (eggsfs_cluster) (eggs_shuckle_health) == 1
          for: 10m
          labels: { severity: warning }
          annotations: { summary: "Something needs attention: `eggsctl status` says what" }
        - alert: EggsDisksInTrouble
          expr: max by (eggsfs_cluster, state) (eggs_shuckle_block_services{state=~"failing|stale|lost"}) > 0
          for: 5m
          labels: { severity: warning }
          annotations: { summary: "{{ $value }} disks are failing, down or lost (state {{ $labels.state }})" }
        - alert: EggsDiskErrors
          expr: increase(eggs_disk_io_errors_total[1h]) > 0
          labels: { severity: warning }
          annotations: { summary: "Disk {{ $labels.disk }} has input/output errors" }
        - alert: EggsNearlyFull
          # Buckets report no available space.
          expr: max by (eggsfs_cluster, class) (eggs_shuckle_available_bytes{class!="CLOUD"} / eggs_shuckle_capacity_bytes) < 0.1
          for: 10m
          labels: { severity: warning }
          annotations: { summary: "Less than a tenth of the {{ $labels.class }} disks is available" }
        - alert: EggsFull
          expr: max by (eggsfs_cluster) (eggs_shuckle_findings{finding="full"}) > 0
          for: 2m
          labels: { severity: critical }
          annotations: { summary: "The cluster is full, or has too few disks for a large file: `eggsctl doctor` says which" }
        - alert: EggsLittleRoom
          # Unequal drives may have much available space that no layout can use. `>= 0` drops NaN: large files go to a bucket.
          expr: |
            max by (eggsfs_cluster) (eggs_shuckle_storable_bytes) >= 0
            and max by (eggsfs_cluster) (eggs_shuckle_findings{finding="nearly_full"}) > 0
          for: 10m
          labels: { severity: warning }
          annotations: { summary: "Space is running out: {{ $value | humanize1024 }}B more can be stored" }
        - alert: EggsFillingUp
          expr: max by (eggsfs_cluster) (eggs_shuckle_findings{finding="filling_up"}) > 0
          for: 1h
          labels: { severity: warning }
          annotations: { summary: "The disks will be full within a week: `eggsctl doctor` says what uses the space" }
        - alert: EggsLowParity
          expr: max by (eggsfs_cluster) (eggs_shuckle_findings{finding="low_parity"}) > 0
          for: 6h
          labels: { severity: warning }
          annotations: { summary: "Files have had too little redundancy for 6 hours: `eggsctl doctor` says why" }
        - alert: EggsDiskSlow
          expr: max by (eggsfs_cluster) (eggs_shuckle_findings{finding="slow_disk"}) > 0
          for: 15m
          labels: { severity: warning }
          annotations: { summary: "A drive is much slower than the others: `eggsctl doctor` names it" }
        - alert: EggsClockOff
          expr: max by (eggsfs_cluster, instance) (abs(eggs_consensus_clock_offset_seconds)) > 0.5
          for: 5m
          labels: { severity: warning }
          annotations: { summary: "The clock of {{ $labels.instance }} is off" }
        - alert: EggsOpen
          expr: max by (eggsfs_cluster) (eggs_open) == 1
          for: 1h
          labels: { severity: warning }
          annotations: { summary: "The cluster answers everybody: `eggsctl close` closes it" }
        - alert: EggsCannotLoseHost
          # A cluster of one host never can, so the rule needs a second host with disks.
          expr: |
            max by (eggsfs_cluster) (eggs_shuckle_can_lose{what="hosts"}) == 0
            and count by (eggsfs_cluster) (count by (eggsfs_cluster, instance) (max_over_time(eggs_disk_blocks[1d]))) > 1
          for: 15m
          labels: { severity: warning }
          annotations: { summary: "The cluster cannot lose another host" }
        - alert: EggsTargetDown
          expr: up{job=~".*eggs.*"} == 0
          for: 5m
          labels: { severity: warning }
          annotations: { summary: "{{ $labels.instance }} does not answer" }
        - alert: EggsDiskLost
          expr: eggs_disk_lost == 1
          for: 1m
          labels: { severity: warning }
          annotations: { summary: "Disk or bucket {{ $labels.disk }} of {{ $labels.instance }} is lost or failing" }
        - alert: EggsNoBackup
          expr: max by (eggsfs_cluster) (eggs_shuckle_findings{finding="backup_overdue"}) > 0
          for: 1m
          labels: { severity: critical }
          annotations: { summary: "No disk has got a backup of the metadata for an hour: `eggsctl backup status` says why" }
        - alert: EggsBackupLate
          expr: max by (eggsfs_cluster) (eggs_shuckle_findings{finding=~"backup_late|backup_places"}) > 0
          for: 5m
          labels: { severity: warning }
          annotations: { summary: "A disk or the bucket should have a newer backup: `eggsctl backup status` says which" }
        - alert: EggsBackupIncomplete
          expr: max by (eggsfs_cluster) (eggs_shuckle_findings{finding="backup_incomplete"}) > 0
          for: 1h
          labels: { severity: warning }
          annotations: { summary: "The bucket of the backups lacks the contents of some files" }
        - alert: EggsDrillFailed
          expr: max by (eggsfs_cluster) (eggs_shuckle_findings{finding="drill_failed"}) > 0
          labels: { severity: warning }
          annotations: { summary: "The last `eggsctl backup verify` has failed: `eggsctl backup status` says why" }
        - alert: EggsRestoreAwaitsAdmin
          expr: max by (eggsfs_cluster) (eggs_shuckle_findings{finding="restored"}) > 0
          for: 1h
          labels: { severity: warning }
          annotations: { summary: "Since the restore nothing is collected and no lost disk is repaired: `eggsctl gc run` resumes both" }
        - alert: EggsInDoubt
          expr: max by (eggsfs_cluster) (eggs_shuckle_findings{finding=~"clock_leap|clock_ahead|copy|newer_backup"}) > 0
          for: 15m
          labels: { severity: warning }
          annotations: { summary: "The cluster doubts a clock or its metadata: `eggsctl status` says how to go on" }
        - alert: EggsFollowerStopped
          expr: max by (eggsfs_cluster) (eggs_shuckle_findings{finding="follower_stopped"}) > 0
          for: 15m
          labels: { severity: warning }
          annotations: { summary: "A copy of another cluster is not kept current: `eggsctl status` says why" }
        - alert: EggsCollectionPaused
          expr: max by (eggsfs_cluster) (eggs_shuckle_findings{finding="collection_paused"}) > 0
          for: 24h
          labels: { severity: warning }
          annotations: { summary: "Collection and expiry have been paused for a day: `eggsctl gc run` ends the pause" }
        - alert: EggsQuotaNearlyFull
          expr: max by (eggsfs_cluster) (eggs_shuckle_quotas_nearly_full) > 0
          for: 5m
          labels: { severity: warning }
          annotations: { summary: "Quotas that are at least 90 % full: {{ $value }}. `eggsctl doctor` names them" }
        - alert: EggsCollectionLate
          expr: |
            max by (eggsfs_cluster) (eggs_shuckle_collection_late_seconds) > 600
            and delta(max by (eggsfs_cluster) (eggs_shuckle_collection_late_seconds)[15m:1m]) > 0
          for: 15m
          labels: { severity: warning }
          annotations: { summary: "Deleted files are not collected as fast as they become due" }
        - alert: EggsMetadataSlow
          expr: |
            histogram_quantile(0.99, sum by (eggsfs_cluster, le, op) (rate(eggs_shard_request_seconds_bucket{op!="await_change"}[5m]))) > 1
          for: 15m
          labels: { severity: warning }
          annotations: { summary: "One in a hundred {{ $labels.op }} requests takes more than a second" }
        - alert: EggsDirectoriesSlow
          expr: histogram_quantile(0.99, sum by (eggsfs_cluster, le, op) (rate(eggs_crossdir_request_seconds_bucket[5m]))) > 2.5
          for: 15m
          labels: { severity: warning }
          annotations: { summary: "One in a hundred {{ $labels.op }} requests takes more than 2.5 seconds" }
  
    - name: eggsfs-janitor
      rules:
        - alert: EggsScrubLate
          # The default of --scrub-period is 30 days.
          expr: max by (eggsfs_cluster) (eggs_janitor_scrub_oldest_seconds) > 31 * 86400
          for: 1h
          labels: { severity: warning }
          annotations: { summary: "Some files have not been checked for more than 31 days" }
        - alert: EggsBadBlocks
          expr: sum by (eggsfs_cluster) (increase(eggs_janitor_bad_blocks_total[1h])) > 0
          labels: { severity: warning }
          annotations: { summary: "The regular check has found missing or corrupt blocks: look at the disks" }
        - alert: EggsDiskGivenUp
          expr: sum by (eggsfs_cluster) (increase(eggs_janitor_disks_given_up_total[1h])) > 0
          labels: { severity: warning }
          annotations: { summary: "The janitor has removed a disk that was down for too long: replace it" }
        - alert: EggsBucketMovesFail
          expr: sum by (eggsfs_cluster) (increase(eggs_janitor_bucket_failures_total[1h])) > 0
          for: 2h
          labels: { severity: warning }
          annotations: { summary: "Files do not move to the bucket: the janitor's log says why" }
        - alert: EggsExportFails
          expr: sum by (eggsfs_cluster) (increase(eggs_janitor_export_failures_total[15m])) > 0
          for: 30m
          labels: { severity: warning }
          annotations: { summary: "An export keeps failing: `eggsctl export ls` says why" }
        - alert: EggsExpiryFails
          expr: sum by (eggsfs_cluster) (increase(eggs_janitor_expiry_failures_total[3h])) > 0
          for: 4h
          labels: { severity: warning }
          annotations: { summary: "Files that have expired are not deleted: the janitor's log says why" }
  
    # The series of an error begins with its first occurrence, which increase() does not see. The part with `unless` does.
    - name: eggsfs-clients
      rules:
        - alert: EggsMountAway
          expr: max by (eggsfs_cluster) (eggs_shuckle_mounts{state="away"}) > 0
          for: 10m
          labels: { severity: warning }
          annotations: { summary: "{{ $value }} mounts do not reach the cluster" }
        - alert: EggsMountErrors
          expr: |
            sum by (eggsfs_cluster, instance, errno) (
              increase(eggs_mount_request_errors_total{errno=~"EIO|ETIMEDOUT|ENOSPC"}[10m]) > 0
              or (eggs_mount_request_errors_total{errno=~"EIO|ETIMEDOUT|ENOSPC"} unless eggs_mount_request_errors_total offset 10m)
            )
          labels: { severity: warning }
          annotations: { summary: "Programs get {{ $labels.errno }} from the mount at {{ $labels.instance }}" }
        - alert: EggsMountCannotStore
          expr: |
            sum by (eggsfs_cluster, instance) (
              increase(eggs_mount_publication_seconds_count{outcome="failed"}[10m]) > 0
              or (eggs_mount_publication_seconds_count{outcome="failed"} unless eggs_mount_publication_seconds_count offset 10m)
            )
          labels: { severity: critical }
          annotations: { summary: "The mount at {{ $labels.instance }} has failed to store a file: its log names it" }
        - alert: EggsCacheNotRegistered
          expr: eggs_cache_registered == 0
          for: 5m
          labels: { severity: warning }
          annotations: { summary: "The cache at {{ $labels.instance }} does not reach the registry, so peers do not find it" }
        - alert: EggsCacheDiskErrors
          expr: increase(eggs_client_cache_errors_total[1h]) > 0
          labels: { severity: warning }
          annotations: { summary: "The disk of the cache at {{ $labels.instance }} has errors" }
        - alert: EggsS3Errors
          # 501 refuses what the gateway does not support.
          expr: |
            sum by (eggsfs_cluster, instance) (rate(eggs_s3_requests_total{status=~"5..", status!="501"}[5m]))
            / sum by (eggsfs_cluster, instance) (rate(eggs_s3_requests_total[5m])) > 0.01
          for: 10m
          labels: { severity: warning }
          annotations: { summary: "The S3 gateway at {{ $labels.instance }} fails more than one in a hundred requests" }
---
# Source: eggsfs/templates/monitoring.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: eggsfs
  namespace: eggsfs
  labels:
    app.kubernetes.io/instance: eggsfs
    app.kubernetes.io/name: eggsfs
spec:
  namespaceSelector:
    matchNames: ["eggsfs"]
  selector:
    matchLabels:
      app.kubernetes.io/instance: eggsfs
      app.kubernetes.io/name: eggsfs
  endpoints:
    - port: cache
      interval: 15s
      scrapeTimeout: 10s
      # The jobs are named as in deploy/monitoring. An instance keeps its name when its pod gets another address.
      relabelings:
        - { targetLabel: job, replacement: eggsfs-caches }
        - { targetLabel: eggsfs_cluster, replacement: "eggsfs/eggsfs" }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_node_name] }
    - port: eggsfs
      interval: 15s
      scrapeTimeout: 10s
      # The jobs are named as in deploy/monitoring. An instance keeps its name when its pod gets another address.
      relabelings:
        - { targetLabel: job, replacement: eggsfs }
        - { targetLabel: eggsfs_cluster, replacement: "eggsfs/eggsfs" }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
    - port: mount
      interval: 15s
      scrapeTimeout: 10s
      # The jobs are named as in deploy/monitoring. An instance keeps its name when its pod gets another address.
      relabelings:
        - { targetLabel: job, replacement: eggsfs-mounts }
        - { targetLabel: eggsfs_cluster, replacement: "eggsfs/eggsfs" }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_node_name] }
    - port: s3-metrics
      interval: 15s
      scrapeTimeout: 10s
      # The jobs are named as in deploy/monitoring. An instance keeps its name when its pod gets another address.
      relabelings:
        - { targetLabel: job, replacement: eggsfs-s3 }
        - { targetLabel: eggsfs_cluster, replacement: "eggsfs/eggsfs" }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
