# Alert rules for Prometheus (`rule_files`). They need port 5000 of every host that runs eggs-shuckle, and port 5003 of every host.
# Only the leader of the registry shows the figures of the cluster. `eggsctl doctor` says what to do about an alert.
groups:
  - name: eggsfs
    rules:
      - alert: EggsDataLost
        expr: max(eggs_shuckle_lost_spans) > 0
        labels: { severity: critical }
        annotations: { summary: "Files have lost more blocks than their parity: `eggsctl verify -r /` names them" }
      - alert: EggsFilesUnreadable
        expr: max(eggs_shuckle_unreadable_files) > 0
        labels: { severity: critical }
        annotations: { summary: "{{ $value }} files cannot be read until disks are back" }
      - alert: EggsUnavailable
        expr: max(eggs_shuckle_health) == 2
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "Some names, or all data, cannot be reached" }
      - alert: EggsRegistryWithoutLeader
        expr: absent(eggs_shuckle_health)
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "No host reports on the cluster" }
      - alert: EggsNoRedundancy
        expr: max(eggs_shuckle_files_without_redundancy) > 0
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "{{ $value }} files cannot lose another disk" }
      - alert: EggsRepairAwaitsDecision
        expr: max(eggs_shuckle_disks_awaiting_decision) > 0
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "{{ $value }} disks are down, and their repair will not begin by itself" }
      - alert: EggsNoJanitor
        expr: max(eggs_shuckle_janitor_alive) == 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "No janitor runs: nothing is repaired, and lost data is not noticed" }
      - alert: EggsDegraded
        expr: max(eggs_shuckle_health) == 1
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Something needs attention: `eggsctl status` says what" }
      - alert: EggsDisksInTrouble
        expr: max by (state) (eggs_shuckle_block_services{state=~"failing|stale|lost"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} disks are failing, down or lost (state {{ $labels.state }})" }
      - alert: EggsDiskErrors
        expr: increase(eggs_disk_io_errors_total[1h]) > 0
        labels: { severity: warning }
        annotations: { summary: "Disk {{ $labels.disk }} has input/output errors" }
      - alert: EggsNearlyFull
        expr: max by (class) (eggs_shuckle_available_bytes / eggs_shuckle_capacity_bytes) < 0.1
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Less than a tenth of the {{ $labels.class }} disks is available" }
      - alert: EggsClockOff
        expr: abs(eggs_consensus_clock_offset_seconds) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The clock of host {{ $labels.host }} is off" }
      - alert: EggsOpen
        expr: max(eggs_open) == 1
        for: 1h
        labels: { severity: warning }
        annotations: { summary: "The cluster answers everybody: `eggsctl close` closes it" }
