# Values that take every branch of the chart which the defaults do not take. check.sh renders them.
image: { repository: registry.example/eggsfs, tag: 1, pullSecrets: [registry] }
existingSecret: mine
admissionPolicy: false
apiServer: https://api.example:6443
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
csi:
  enabled: true
  kubeletDir: /var/lib/k0s/kubelet/
  storageClass: { name: files, parameters: { files: 1000000, mode: "0770" }, mountOptions: [noexec] }
  snapshotClass: { enabled: true }
  sidecars: { snapshotter: { enabled: true, extraArgs: [-v=2] }, resizer: { enabled: false } }
  controller: { extraArgs: [--root=/claims] }
  mounter: { extraArgs: [--mount-arg=--meta-ttl=5s] }
monitoring:
  serviceMonitor: { enabled: true, namespace: monitoring, labels: { release: prometheus } }
  prometheusRule: { enabled: true }
  grafanaDashboard: { enabled: true }
