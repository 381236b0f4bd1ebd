image:
  # No image is published: build deploy/container/Dockerfile, and push it to a registry of yours.
  # The default is never looked for in a public registry, where anybody could take the name.
  repository: localhost/eggsfs
  # Empty: the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# A Secret whose key `secret` has 64 hexadecimal digits. Empty: the chart makes one, and keeps it over upgrades and `helm uninstall`.
# Argo CD and `helm template` cannot look that one up and would make another at every run, so they need this value.
existingSecret: ""

# Whether Kubernetes 1.30 and later refuse fewer hosts by `kubectl scale`, too. The policy is an object of the whole cluster.
admissionPolicy: true

# Where the chart's pods reach the Kubernetes API. Empty: at its Service.
apiServer: ""

hosts:
  # Drain the last hosts before you lower it: see docs/operate/kubernetes.md.
  count: 3
  # Only without the admission policy: confirms that the hosts from this number on are drained.
  drainedFrom: ""
  # The number of copies of the metadata in a new cluster: 1, 3 or 5. To raise it later, run `eggsctl shard set-replicas`.
  replicas: 3
  # required: one host on a node. preferred: hosts may share a node, and then they fail together.
  antiAffinity: required
  topologyKey: kubernetes.io/hostname
  # The volume for names and logs. An empty storageClass is the default one.
  data: { size: 10Gi, storageClass: "" }
  # The volumes of each host for contents; class is FLASH or HDD. A file is spread over six disks of one class.
  # To grow or add one later, see docs/operate/kubernetes.md.
  disks:
    - { size: 20Gi, class: FLASH, storageClass: "" }
    - { size: 20Gi, class: FLASH, storageClass: "" }
    - { size: 20Gi, class: FLASH, storageClass: "" }
  # More options of eggs-host.
  extraArgs: []
  resources:
    requests: { cpu: 500m, memory: 1Gi }
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

cloud:
  # A bucket that all hosts serve as a disk, such as s3://bucket/prefix. See docs/use/cloud.md.
  bucket: ""
  # Confirms that this bucket is drained, so that the hosts may stop serving it.
  drainedBucket: ""
  # Variables for the hosts, such as AWS_ACCESS_KEY_ID. The chart puts them into a Secret.
  credentials: {}
  # A Secret with such variables.
  existingSecret: ""

# One mount on every node, for pods that may use hostPath.
mount:
  enabled: true
  # The files appear in the directory `files` below this one, on every node. A second release needs other paths here and for the cache.
  hostPath: /mnt/eggsfs
  # The directory of the cluster to mount.
  directory: /
  # A Secret whose key `login` has the line of `eggsctl user add`. All nodes use it, and share their caches.
  # Empty: the chart makes the writer kubernetes-nodes.
  loginSecret: ""
  # More options of `eggsctl mount`, such as --read-only.
  extraArgs: []
  resources:
    requests: { cpu: 100m, memory: 256Mi }
  nodeSelector: {}
  # The node's programs need the mount wherever they run, and for as long.
  tolerations: [{ operator: Exists }]
  priorityClassName: system-node-critical
  cache:
    # Written data waits here, too, until it is stored.
    hostPath: /var/cache/eggsfs
    size: 10G
    # Whether `eggsctl cache serve` shares the cache with other nodes, and how much it keeps for them.
    serve: true
    peerSize: 5G
    resources:
      requests: { cpu: 50m, memory: 128Mi }

# S3 gateways behind one Service, on port 9000. See docs/use/s3.md.
s3:
  enabled: false
  count: 2
  # A Secret whose key `login` has the line of `eggsctl user add NAME --gateway`. The pods wait until it exists.
  # Empty: the name of the Service, such as eggsfs-s3.
  loginSecret: ""
  # A Secret of type kubernetes.io/tls. Empty: plain HTTP, for an ingress that encrypts.
  tlsSecret: ""
  service:
    type: ClusterIP
    annotations: {}
    # Allows another type without tlsSecret, for a load balancer that encrypts.
    allowPlain: false
  # More options of eggs-s3, such as --memory.
  extraArgs: []
  resources:
    requests: { cpu: 500m, memory: 1280Mi }
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# The first two need the Prometheus Operator. `labels` are those by which your Prometheus or Grafana selects its objects.
monitoring:
  serviceMonitor:
    enabled: false
    # Empty: that of the release.
    namespace: ""
    labels: {}
    interval: 15s
    scrapeTimeout: 10s
  prometheusRule:
    enabled: false
    namespace: ""
    labels: {}
  grafanaDashboard:
    enabled: false
    namespace: ""
    labels: { grafana_dashboard: "1" }

# The CSI driver: each claim is a directory with a quota and a login of its own. See docs/operate/volumes.md.
csi:
  enabled: false
  # A second release needs another name. It cannot change while volumes exist.
  driverName: csi.eggsfs
  kubeletDir: /var/lib/kubelet
  storageClass:
    enabled: true
    # Empty: the name of the hosts' StatefulSet, such as eggsfs.
    name: ""
    reclaimPolicy: Delete
    annotations: {}
    parameters: {}
    mountOptions: []
  # It has the name of the storage class, and needs sidecars.snapshotter.
  snapshotClass:
    enabled: false
    deletionPolicy: Delete
    # For snapshots that name no class: { snapshot.storage.kubernetes.io/is-default-class: "true" }
    annotations: {}
  # The programs of the Kubernetes project that call the controller. The snapshotter needs the snapshot controller and its CRDs.
  sidecars:
    provisioner: { enabled: true, image: "registry.k8s.io/sig-storage/csi-provisioner:v5.3.0", extraArgs: [] }
    resizer: { enabled: true, image: "registry.k8s.io/sig-storage/csi-resizer:v1.14.0", extraArgs: [] }
    snapshotter: { enabled: false, image: "registry.k8s.io/sig-storage/csi-snapshotter:v8.3.0", extraArgs: [] }
  # It has the cluster secret, and runs where hosts do.
  controller:
    extraArgs: []
    resources:
      requests: { cpu: 50m, memory: 128Mi }
  # Where the plugin and the mounter run. The mounter has one process for each volume that the node uses.
  node:
    nodeSelector: {}
    tolerations: [{ operator: Exists }]
    priorityClassName: system-node-critical
    resources:
      requests: { cpu: 10m, memory: 32Mi }
  mounter:
    # For all volumes of a node together. Each driver has a directory below hostPath.
    cache: { hostPath: /var/cache/eggsfs-csi, size: 10G }
    extraArgs: []
    resources:
      requests: { cpu: 100m, memory: 256Mi }
