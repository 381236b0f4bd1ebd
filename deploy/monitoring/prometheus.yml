# Prometheus for one cluster on the hosts eggs1, eggs2 and eggs3. Delete the targets that you do not have. /metrics needs no login.
# The alert EggsTargetDown covers the jobs that have "eggs" in their names.
# With several clusters, give every target a label, as in `labels: { eggsfs_cluster: archive }` beside `targets`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

# Relative to this file.
rule_files: [../alerts.yml]

scrape_configs:
  - job_name: eggsfs
    static_configs:
      # Five services on each host: shuckle, shard, crossdir, blockd and janitor.
      # A janitor listens on 127.0.0.1 unless its settings have `listen = "0.0.0.0:5005"`.
      - targets: ["eggs1:5000", "eggs1:5001", "eggs1:5002", "eggs1:5003", "eggs1:5005"]
      - targets: ["eggs2:5000", "eggs2:5001", "eggs2:5002", "eggs2:5003", "eggs2:5005"]
      - targets: ["eggs3:5000", "eggs3:5001", "eggs3:5002", "eggs3:5003", "eggs3:5005"]
      # Hosts that run eggs-host have one port. For these, use this line instead:
      # - targets: ["eggs1:5000", "eggs2:5000", "eggs3:5000"]

  # eggsctl mount --metrics 0.0.0.0:9500
  - job_name: eggsfs-mounts
    static_configs:
      - targets: ["client1:9500", "client2:9500"]

  # eggsctl cache serve --listen 0.0.0.0:5006
  - job_name: eggsfs-caches
    static_configs:
      - targets: ["client1:5006", "client2:5006"]

  # eggs-s3 --metrics-listen 0.0.0.0:5007
  - job_name: eggsfs-s3
    static_configs:
      - targets: ["gateway1:5007", "gateway2:5007"]
