apiVersion: v1
kind: Namespace
metadata: { name: eggsfs }
---
# Applications of the CSI driver run here.
apiVersion: v1
kind: Namespace
metadata:
  name: restricted
  labels: { pod-security.kubernetes.io/enforce: restricted }
---
# The lab makes the hosts' volumes itself, as directories of the nodes.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: local
  annotations: { storageclass.kubernetes.io/is-default-class: "true" }
provisioner: kubernetes.io/no-provisioner
