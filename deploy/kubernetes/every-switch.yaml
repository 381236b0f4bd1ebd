# Values that take every branch of the chart which the defaults do not take. check.sh renders them.
image: { repository: registry.example/eggsfs, tag: 1, pullSecrets: [registry] }
existingSecret: mine
hosts:
  count: 5
  replicas: 5
  antiAffinity: preferred
  data: { storageClass: fast }
  disks: [{ size: 1Ti, class: HDD, storageClass: large }, { size: 1Ti, class: HDD }]
  extraArgs: [--cloud-timeout=30s]
  nodeSelector: { storage: "yes" }
  tolerations: [{ key: storage, operator: Exists }]
  priorityClassName: storage
cloud:
  bucket: s3://bucket/prefix
  credentials: { AWS_REGION: eu-west-1 }
  existingSecret: keys
mount:
  loginSecret: login
  extraArgs: [--read-only]
  cache: { serve: false }
s3:
  enabled: true
  loginSecret: gateway
  tlsSecret: certificate
  service: { type: LoadBalancer, annotations: { example.com/internal: "true" } }
  extraArgs: [--memory=512]
monitoring:
  serviceMonitor: { enabled: true, namespace: monitoring, labels: { release: prometheus } }
  prometheusRule: { enabled: true }
  grafanaDashboard: { enabled: true }
