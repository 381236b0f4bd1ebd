# Unit tests of the alert rules, for `promtool test rules`. Series have one sample a minute, and most turn bad in minute 10.
# A step without `exp_alerts` expects that the alert does not fire.
rule_files: [../alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_lost_spans', values: 0x9 1x9 }
    alert_rule_test:
      - { alertname: EggsDataLost, eval_time: 9m }
      - alertname: EggsDataLost
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "Files have lost more blocks than their parity: `eggsctl verify -r / --history` names them" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_unreadable_files', values: 0x9 2x9 }
    alert_rule_test:
      - { alertname: EggsFilesUnreadable, eval_time: 9m }
      - alertname: EggsFilesUnreadable
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "2 files cannot be read until disks are back" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_health', values: 1x9 2x9 }
    alert_rule_test:
      - { alertname: EggsUnavailable, eval_time: 10m }
      - alertname: EggsUnavailable
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "Some names, or all data, cannot be reached" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_health', values: 0x9 stale }
    alert_rule_test:
      - { alertname: EggsRegistryWithoutLeader, eval_time: 10m }
      - alertname: EggsRegistryWithoutLeader
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "No host reports on the cluster" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_files_without_redundancy', values: 0x9 2x9 }
    alert_rule_test:
      - { alertname: EggsNoRedundancy, eval_time: 14m }
      - alertname: EggsNoRedundancy
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "2 files cannot lose another disk" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_disks_awaiting_decision', values: 0x9 2x9 }
    alert_rule_test:
      - { alertname: EggsRepairAwaitsDecision, eval_time: 14m }
      - alertname: EggsRepairAwaitsDecision
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "2 disks are down, and their repair will not begin by itself" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_janitor_alive', values: 1x9 0x9 }
    alert_rule_test:
      - { alertname: EggsNoJanitor, eval_time: 14m }
      - alertname: EggsNoJanitor
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "No janitor runs: nothing is repaired, and lost data is not noticed" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_health', values: 0x9 1x20 }
    alert_rule_test:
      - { alertname: EggsDegraded, eval_time: 19m }
      - alertname: EggsDegraded
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "Something needs attention: `eggsctl status` says what" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_block_services{state="ok"}', values: 6x20 }
      - { series: 'eggs_shuckle_block_services{state="lost"}', values: 0x9 2x9 }
    alert_rule_test:
      - { alertname: EggsDisksInTrouble, eval_time: 14m }
      - alertname: EggsDisksInTrouble
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, state: lost }
            exp_annotations: { summary: "2 disks are failing, down or lost (state lost)" }
  - interval: 1m
    input_series:
      - { series: 'eggs_disk_io_errors_total{disk="d"}', values: 3x9 4x80 }
    alert_rule_test:
      - { alertname: EggsDiskErrors, eval_time: 9m }
      - alertname: EggsDiskErrors
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, disk: d }
            exp_annotations: { summary: "Disk d has input/output errors" }
      - { alertname: EggsDiskErrors, eval_time: 75m }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_available_bytes{class="HDD"}', values: 11x9 9x20 }
      - { series: 'eggs_shuckle_capacity_bytes{class="HDD"}', values: 100x30 }
      - { series: 'eggs_shuckle_available_bytes{class="CLOUD"}', values: 0x30 }
      - { series: 'eggs_shuckle_capacity_bytes{class="CLOUD"}', values: 100x30 }
    alert_rule_test:
      - { alertname: EggsNearlyFull, eval_time: 19m }
      - alertname: EggsNearlyFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, class: HDD }
            exp_annotations: { summary: "Less than a tenth of the HDD disks is available" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_findings{finding="full"}', values: 0x9 1x2 0x9 }
      - { series: 'eggs_shuckle_findings{finding="single_replica"}', values: 1x22 }
    alert_rule_test:
      - { alertname: EggsFull, eval_time: 11m }
      - alertname: EggsFull
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "The cluster is full, or has too few disks for a large file: `eggsctl doctor` says which" }
      - { alertname: EggsFull, eval_time: 13m }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_findings{finding="nearly_full"}', values: 0x9 1x10 0x9 }
      - { series: 'eggs_shuckle_findings{finding="single_replica"}', values: 1x30 }
      - { series: 'eggs_shuckle_storable_bytes', values: 3221225472x40 }
      - { series: 'eggs_shuckle_storable_bytes{eggsfs_cluster="roomy"}', values: 3221225472x40 }
    alert_rule_test:
      - { alertname: EggsLittleRoom, eval_time: 19m }
      - alertname: EggsLittleRoom
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "Space is running out: 3GiB more can be stored" }
      - { alertname: EggsLittleRoom, eval_time: 21m }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_findings{finding="filling_up"}', values: 0x9 1x60 0x9 }
      - { series: 'eggs_shuckle_findings{finding="single_replica"}', values: 1x80 }
    alert_rule_test:
      - { alertname: EggsFillingUp, eval_time: 69m }
      - alertname: EggsFillingUp
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "The disks will be full within a week: `eggsctl doctor` says what uses the space" }
      - { alertname: EggsFillingUp, eval_time: 71m }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_findings{finding="low_parity"}', values: 0x9 1x360 0x9 }
      - { series: 'eggs_shuckle_findings{finding="single_replica"}', values: 1x380 }
    alert_rule_test:
      - { alertname: EggsLowParity, eval_time: 369m }
      - alertname: EggsLowParity
        eval_time: 370m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "Files have had too little redundancy for 6 hours: `eggsctl doctor` says why" }
      - { alertname: EggsLowParity, eval_time: 371m }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_findings{finding="slow_disk"}', values: 0x9 1x15 0x9 }
      - { series: 'eggs_shuckle_findings{finding="single_replica"}', values: 1x35 }
    alert_rule_test:
      - { alertname: EggsDiskSlow, eval_time: 24m }
      - alertname: EggsDiskSlow
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "A drive is much slower than the others: `eggsctl doctor` names it" }
      - { alertname: EggsDiskSlow, eval_time: 26m }
  - interval: 1m
    input_series:
      - { series: 'eggs_consensus_clock_offset_seconds{instance="a",kind="shard"}', values: 0.4x9 -0.6x9 }
    alert_rule_test:
      - { alertname: EggsClockOff, eval_time: 14m }
      - alertname: EggsClockOff
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "The clock of a is off" }
  - interval: 1m
    input_series:
      - { series: 'eggs_open', values: 0x9 1x70 }
    alert_rule_test:
      - { alertname: EggsOpen, eval_time: 69m }
      - alertname: EggsOpen
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "The cluster answers everybody: `eggsctl close` closes it" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_can_lose{what="hosts"}', values: 1x9 0x20 }
      - { series: 'eggs_disk_blocks{instance="a"}', values: 1x30 }
      - { series: 'eggs_disk_blocks{instance="b"}', values: 1x9 stale }
    alert_rule_test:
      - { alertname: EggsCannotLoseHost, eval_time: 24m }
      - alertname: EggsCannotLoseHost
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "The cluster cannot lose another host" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_can_lose{what="hosts"}', values: 0x30 }
      - { series: 'eggs_disk_blocks{instance="a"}', values: 1x30 }
    alert_rule_test:
      - { alertname: EggsCannotLoseHost, eval_time: 30m }
  - interval: 1m
    input_series:
      - { series: 'up{job="eggsfs",instance="a"}', values: 1x9 0x9 }
      - { series: 'up{job="other",instance="b"}', values: 0x20 }
    alert_rule_test:
      - { alertname: EggsTargetDown, eval_time: 14m }
      - alertname: EggsTargetDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: eggsfs, instance: a }
            exp_annotations: { summary: "a does not answer" }
  - interval: 1m
    input_series:
      - { series: 'eggs_disk_lost{instance="a",disk="d"}', values: 0x9 1x9 }
    alert_rule_test:
      - { alertname: EggsDiskLost, eval_time: 10m }
      - alertname: EggsDiskLost
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, disk: d }
            exp_annotations: { summary: "Disk or bucket d of a is lost or failing" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_collection_late_seconds', values: 0+60x40 2400-30x30 }
    alert_rule_test:
      - { alertname: EggsCollectionLate, eval_time: 25m }
      - alertname: EggsCollectionLate
        eval_time: 26m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "Deleted files are not collected as fast as they become due" }
      - { alertname: EggsCollectionLate, eval_time: 60m }
  - interval: 1m
    input_series:
      - { series: 'eggs_shard_request_seconds_bucket{op="x",le="1"}', values: 0+60x9 540x60 }
      - { series: 'eggs_shard_request_seconds_bucket{op="x",le="2.5"}', values: 0+60x70 }
      - { series: 'eggs_shard_request_seconds_bucket{op="x",le="+Inf"}', values: 0+60x70 }
      # A long poll is not slow.
      - { series: 'eggs_shard_request_seconds_bucket{op="await_change",le="1"}', values: 0x70 }
      - { series: 'eggs_shard_request_seconds_bucket{op="await_change",le="2.5"}', values: 0+60x70 }
      - { series: 'eggs_shard_request_seconds_bucket{op="await_change",le="+Inf"}', values: 0+60x70 }
    alert_rule_test:
      - { alertname: EggsMetadataSlow, eval_time: 24m }
      - alertname: EggsMetadataSlow
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, op: x }
            exp_annotations: { summary: "One in a hundred x requests takes more than a second" }
  - interval: 1m
    input_series:
      - { series: 'eggs_crossdir_request_seconds_bucket{op="x",le="2.5"}', values: 0+60x9 540x60 }
      - { series: 'eggs_crossdir_request_seconds_bucket{op="x",le="5"}', values: 0+60x70 }
      - { series: 'eggs_crossdir_request_seconds_bucket{op="x",le="+Inf"}', values: 0+60x70 }
    alert_rule_test:
      - { alertname: EggsDirectoriesSlow, eval_time: 24m }
      - alertname: EggsDirectoriesSlow
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, op: x }
            exp_annotations: { summary: "One in a hundred x requests takes more than 2.5 seconds" }
  - interval: 1m
    input_series:
      - { series: 'eggs_janitor_scrub_oldest_seconds', values: 2592000x9 2700000x70 }
    alert_rule_test:
      - { alertname: EggsScrubLate, eval_time: 69m }
      - alertname: EggsScrubLate
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "Some files have not been checked for more than 31 days" }
  - interval: 1m
    input_series:
      - { series: 'eggs_janitor_bad_blocks_total', values: 0x9 1x80 }
    alert_rule_test:
      - { alertname: EggsBadBlocks, eval_time: 9m }
      - alertname: EggsBadBlocks
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "The regular check has found missing or corrupt blocks: look at the disks" }
      - { alertname: EggsBadBlocks, eval_time: 75m }
  - interval: 1m
    input_series:
      - { series: 'eggs_janitor_disks_given_up_total', values: 0x9 1x80 }
    alert_rule_test:
      - { alertname: EggsDiskGivenUp, eval_time: 9m }
      - alertname: EggsDiskGivenUp
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "The janitor has removed a disk that was down for too long: replace it" }
      - { alertname: EggsDiskGivenUp, eval_time: 75m }
  - interval: 1m
    input_series:
      - { series: 'eggs_janitor_bucket_failures_total', values: 0x9 1+1x130 }
    alert_rule_test:
      - { alertname: EggsBucketMovesFail, eval_time: 129m }
      - alertname: EggsBucketMovesFail
        eval_time: 130m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "Files do not move to the bucket: the janitor's log says why" }
  - interval: 1m
    input_series:
      - { series: 'eggs_janitor_export_failures_total', values: 0x9 1+1x40 }
    alert_rule_test:
      - { alertname: EggsExportFails, eval_time: 39m }
      - alertname: EggsExportFails
        eval_time: 40m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "An export keeps failing: `eggsctl export ls` says why" }
  - interval: 1m
    input_series:
      - { series: 'eggs_janitor_export_failures_total', values: 0x9 1x40 }
    alert_rule_test:
      - { alertname: EggsExportFails, eval_time: 40m }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_shards{state="stale"}', values: 0x9 5x20 }
      - { series: 'eggs_shuckle_health', values: 0x19 2x10 }
    alert_rule_test:
      - { alertname: EggsLeadersUnstable, eval_time: 11m }
      - alertname: EggsLeadersUnstable
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "Shards keep losing their leaders: look for a slow disk or network" }
      - { alertname: EggsLeadersUnstable, eval_time: 25m }
  - interval: 1m
    input_series:
      - { series: 'eggs_janitor_expiry_failures_total', values: 0x9 1+1x250 }
    alert_rule_test:
      - { alertname: EggsExpiryFails, eval_time: 249m }
      - alertname: EggsExpiryFails
        eval_time: 250m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "Files that have expired are not deleted: the janitor's log says why" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_findings{finding="collection_paused"}', values: 0x9 1x1450 }
    alert_rule_test:
      - { alertname: EggsCollectionPaused, eval_time: 1449m }
      - alertname: EggsCollectionPaused
        eval_time: 1450m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "Collection and expiry have been paused for a day: `eggsctl gc run` ends the pause" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_mounts{state="alive"}', values: 3x30 }
      - { series: 'eggs_shuckle_mounts{state="away"}', values: 0x9 2x20 }
    alert_rule_test:
      - { alertname: EggsMountAway, eval_time: 19m }
      - alertname: EggsMountAway
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "2 mounts do not reach the cluster" }
  - interval: 1m
    input_series:
      - { series: 'eggs_mount_request_errors_total{instance="a",errno="ENOENT"}', values: 1+1x50 }
      - { series: 'eggs_mount_request_errors_total{instance="a",errno="EIO"}', values: _x10 1x19 2x9 }
    alert_rule_test:
      - { alertname: EggsMountErrors, eval_time: 9m }
      - alertname: EggsMountErrors
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, errno: EIO }
            exp_annotations: { summary: "Programs get EIO from the mount at a" }
      - { alertname: EggsMountErrors, eval_time: 25m }
      - alertname: EggsMountErrors
        eval_time: 31m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, errno: EIO }
            exp_annotations: { summary: "Programs get EIO from the mount at a" }
  - interval: 1m
    input_series:
      - { series: 'eggs_mount_publication_seconds_count{instance="a",outcome="published"}', values: 1+1x50 }
      - { series: 'eggs_mount_publication_seconds_count{instance="a",outcome="failed"}', values: _x10 1x19 2x9 }
    alert_rule_test:
      - { alertname: EggsMountCannotStore, eval_time: 9m }
      - alertname: EggsMountCannotStore
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations: { summary: "The mount at a has failed to store a file: its log names it" }
      - { alertname: EggsMountCannotStore, eval_time: 25m }
      - alertname: EggsMountCannotStore
        eval_time: 31m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations: { summary: "The mount at a has failed to store a file: its log names it" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_findings{finding="backup_overdue"}', values: 0x9 1x10 }
      - { series: 'eggs_shuckle_findings{finding="single_replica"}', values: 1x20 }
    alert_rule_test:
      - { alertname: EggsNoBackup, eval_time: 10m }
      - alertname: EggsNoBackup
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "No disk has got a backup of the metadata for an hour: `eggsctl backup status` says why" }
  - interval: 1m
    input_series:
      - { series: eggs_shuckle_quotas_nearly_full, values: 0x9 2x14 }
    alert_rule_test:
      - { alertname: EggsQuotaNearlyFull, eval_time: 14m }
      - alertname: EggsQuotaNearlyFull
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "Quotas that are at least 90 % full: 2. `eggsctl doctor` names them" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_findings{finding="backup_late"}', values: 0x9 1x14 }
      - { series: 'eggs_shuckle_findings{finding="single_replica"}', values: 1x24 }
    alert_rule_test:
      - { alertname: EggsBackupLate, eval_time: 14m }
      - alertname: EggsBackupLate
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "A disk or the bucket should have a newer backup: `eggsctl backup status` says which" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_findings{finding="backup_incomplete"}', values: 0x9 1x69 }
      - { series: 'eggs_shuckle_findings{finding="single_replica"}', values: 1x79 }
    alert_rule_test:
      - { alertname: EggsBackupIncomplete, eval_time: 69m }
      - alertname: EggsBackupIncomplete
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "The bucket of the backups lacks the contents of some files" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_findings{finding="drill_failed"}', values: 0x9 1x9 }
      - { series: 'eggs_shuckle_findings{finding="single_replica"}', values: 1x19 }
    alert_rule_test:
      - { alertname: EggsDrillFailed, eval_time: 9m }
      - alertname: EggsDrillFailed
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "The last `eggsctl backup verify` has failed: `eggsctl backup status` says why" }
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_findings{finding="restored"}', values: 0x9 1x69 }
      - { series: 'eggs_shuckle_findings{finding="single_replica"}', values: 1x79 }
    alert_rule_test:
      - { alertname: EggsRestoreAwaitsAdmin, eval_time: 69m }
      - alertname: EggsRestoreAwaitsAdmin
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "Since the restore nothing is collected and no lost disk is repaired: `eggsctl gc run` resumes both"
  - interval: 1m
    input_series:
      - { series: 'eggs_shuckle_findings{finding="newer_backup"}', values: 0x9 1x29 }
      - { series: 'eggs_shuckle_findings{finding="clock_settling"}', values: 1x39 }
      - { series: 'eggs_shuckle_findings{finding="follower_stopped"}', values: 0x9 1x29 }
    alert_rule_test:
      - { alertname: EggsInDoubt, eval_time: 24m }
      - alertname: EggsInDoubt
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "The cluster doubts a clock or its metadata: `eggsctl status` says how to go on" }
      - { alertname: EggsFollowerStopped, eval_time: 24m }
      - alertname: EggsFollowerStopped
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: "A copy of another cluster is not kept current: `eggsctl status` says why" }
  - interval: 1m
    input_series:
      - { series: 'eggs_cache_registered{instance="a"}', values: 1x9 0x9 }
    alert_rule_test:
      - { alertname: EggsCacheNotRegistered, eval_time: 14m }
      - alertname: EggsCacheNotRegistered
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "The cache at a does not reach the registry, so peers do not find it" }
  - interval: 1m
    input_series:
      - { series: 'eggs_client_cache_errors_total{instance="a"}', values: 0x9 1x80 }
    alert_rule_test:
      - { alertname: EggsCacheDiskErrors, eval_time: 9m }
      - alertname: EggsCacheDiskErrors
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "The disk of the cache at a has errors" }
      - { alertname: EggsCacheDiskErrors, eval_time: 75m }
  - interval: 1m
    input_series:
      - { series: 'eggs_s3_requests_total{instance="a",operation="GetObject",status="200"}', values: 0+100x30 }
      - { series: 'eggs_s3_requests_total{instance="a",operation="PutBucketAcl",status="501"}', values: 0+100x30 }
      - { series: 'eggs_s3_requests_total{instance="a",operation="GetObject",status="503"}', values: 0x9 50+50x20 }
    alert_rule_test:
      - { alertname: EggsS3Errors, eval_time: 19m }
      - alertname: EggsS3Errors
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "The S3 gateway at a fails more than one in a hundred requests" }
  # Of three clusters, each alert names the one that it is about.
  - interval: 1m
    input_series:
      - { series: 'up{job="eggsfs", eggsfs_cluster="good"}', values: 1x9 }
      - { series: 'up{job="eggsfs", eggsfs_cluster="idle"}', values: 1x9 }
      - { series: 'up{job="eggsfs", eggsfs_cluster="leaderless"}', values: 1x9 }
      - { series: 'eggs_shuckle_health{eggsfs_cluster="good"}', values: 0x9 }
      - { series: 'eggs_shuckle_health{eggsfs_cluster="idle"}', values: 0x9 }
      - { series: 'eggs_shuckle_janitor_alive{eggsfs_cluster="good"}', values: 1x9 }
      - { series: 'eggs_shuckle_janitor_alive{eggsfs_cluster="idle"}', values: 0x9 }
    alert_rule_test:
      - alertname: EggsRegistryWithoutLeader
        eval_time: 9m
        exp_alerts:
          - exp_labels: { severity: critical, eggsfs_cluster: leaderless }
            exp_annotations: { summary: "No host reports on the cluster" }
      - alertname: EggsNoJanitor
        eval_time: 9m
        exp_alerts:
          - exp_labels: { severity: warning, eggsfs_cluster: idle }
            exp_annotations: { summary: "No janitor runs: nothing is repaired, and lost data is not noticed" }
