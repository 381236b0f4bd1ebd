image: { repository: eggsfs, tag: new, pullPolicy: Never }
hosts:
  # Five hosts share the three nodes, and all nodes share the machine's processors.
  antiAffinity: preferred
  resources: { requests: { cpu: 10m, memory: 64Mi } }
csi:
  enabled: true
  # Their images are in no package. The acts call the controller as they would.
  sidecars: { provisioner: { enabled: false }, resizer: { enabled: false }, snapshotter: { enabled: false } }
