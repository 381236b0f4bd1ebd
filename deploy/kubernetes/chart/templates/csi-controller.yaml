{{- $name := include "eggsfs.name" . }}
{{- $csi := .Values.csi | default dict }}
{{- if $csi.enabled }}
{{- $class := $csi.storageClass.name | default $name }}
{{- $role := printf "%s-csi.%s" $name .Release.Namespace }}
{{- if and $csi.snapshotClass.enabled (not $csi.sidecars.snapshotter.enabled) }}
{{- fail "csi.snapshotClass.enabled must go with csi.sidecars.snapshotter.enabled" }}
{{- end -}}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ $csi.driverName }}
  labels:
    {{- include "eggsfs.labels" . | nindent 4 }}
spec:
  attachRequired: false
  podInfoOnMount: false
  # The kubelet gives all files to a pod's fsGroup.
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
{{- with $csi.storageClass }}
{{- if .enabled }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ $class }}
  labels:
    {{- include "eggsfs.labels" $ | nindent 4 }}
  annotations: {{ .annotations | default dict | toJson }}
provisioner: {{ $csi.driverName }}
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
mountOptions: {{ .mountOptions | default list | toJson }}
parameters:
  csi.storage.k8s.io/node-stage-secret-name: eggsfs-${pv.name}
  csi.storage.k8s.io/node-stage-secret-namespace: {{ $.Release.Namespace | quote }}
  {{- range $key, $value := .parameters }}
  {{- if and (eq $key "mode") (kindIs "float64" $value) }}
  {{- fail "csi.storageClass.parameters.mode must be in quotes, as in \"0770\": YAML reads 0770 as 504" }}
  {{- end }}
  {{- /* Helm reads numbers as floats, and would print a million as 1e+06. */}}
  {{ $key }}: {{ ternary (int64 $value) $value (kindIs "float64" $value) | quote }}
  {{- end }}
{{- end }}
{{- end }}
{{- if $csi.snapshotClass.enabled }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ $class }}
  labels:
    {{- include "eggsfs.labels" . | nindent 4 }}
  annotations: {{ $csi.snapshotClass.annotations | default dict | toJson }}
driver: {{ $csi.driverName }}
deletionPolicy: {{ $csi.snapshotClass.deletionPolicy }}
{{- end }}
{{- $rules := list (dict "apiGroups" (list "") "resources" (list "secrets") "verbs" (list "get" "create" "delete")) }}
{{- include "eggsfs.account" (dict "root" . "part" "csi-controller" "rules" $rules) }}
---
# What the sidecars need. They read no Secret.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels:
    {{- include "eggsfs.labels" . | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch] }
  {{- if $csi.sidecars.provisioner.enabled }}
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update] }
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, watch] }
  - { apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotcontents], verbs: [get, list] }
  {{- end }}
  {{- if $csi.sidecars.resizer.enabled }}
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, patch] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch] }
  - { apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get, list, watch] }
  {{- end }}
  {{- if $csi.sidecars.snapshotter.enabled }}
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels:
    {{- include "eggsfs.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }} }
subjects: [{ kind: ServiceAccount, name: {{ $name }}-csi-controller, namespace: {{ .Release.Namespace | quote }} }]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "eggsfs.metadata" (list . "csi-controller") | nindent 2 }}
spec:
  # Two controllers must not work on one volume.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels:
      {{- include "eggsfs.partLabels" (list . "csi-controller") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "eggsfs.partLabels" (list . "csi-controller") | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: controller
    spec:
      serviceAccountName: {{ $name }}-csi-controller
      {{- include "eggsfs.pod" (list . (merge (dict "usesApi" true) .Values.hosts)) | nindent 6 }}
      securityContext:
        {{- include "eggsfs.unprivileged" . | nindent 8 }}
      initContainers:
        # Kubernetes lets the group read the secret, and eggs-csi refuses such a file. The second file says that the cluster is closed.
        - name: secret
          {{- include "eggsfs.image" . | nindent 10 }}
          command: [sh, -ec, "for file in secret secret.closed; do install -m 600 /secret/secret /etc/eggsfs/$file; done"]
          securityContext:
            {{- include "eggsfs.confined" . | nindent 12 }}
          volumeMounts:
            - { name: secret, mountPath: /secret, readOnly: true }
            - { name: private, mountPath: /etc/eggsfs }
      containers:
        - name: controller
          {{- include "eggsfs.image" . | nindent 10 }}
          command: [eggs-csi, controller]
          args:
            - --driver-name={{ $csi.driverName }}
            - --socket=/csi/csi.sock
            {{- with .Values.apiServer }}
            - {{ printf "--kubernetes-api=%s" . | quote }}
            {{- end }}
            {{- range $csi.controller.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          env:
            - { name: EGGS_SECRET_FILE, value: /etc/eggsfs/secret }
            - { name: EGGS_SHUCKLE, value: {{ include "eggsfs.peers" . | quote }} }
          readinessProbe: &probe
            exec: { command: [eggs-csi, probe, --socket=/csi/csi.sock] }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 9
          livenessProbe: *probe
          securityContext:
            {{- include "eggsfs.confined" . | nindent 12 }}
          resources:
            {{- toYaml $csi.controller.resources | nindent 12 }}
          volumeMounts:
            - { name: private, mountPath: /etc/eggsfs }
            - { name: socket, mountPath: /csi }
        {{- range $sidecar, $values := $csi.sidecars }}
        {{- if $values.enabled }}
        - name: {{ $sidecar }}
          image: {{ $values.image | quote }}
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=60s
            {{- if eq $sidecar "resizer" }}
            # A quota can change while it is in use, so the resizer need not watch all pods.
            - --handle-volume-inuse-error=false
            {{- end }}
            {{- range $values.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          securityContext:
            {{- include "eggsfs.confined" $ | nindent 12 }}
          resources:
            requests: { cpu: 10m, memory: 32Mi }
          volumeMounts:
            - { name: socket, mountPath: /csi }
        {{- end }}
        {{- end }}
      volumes:
        - name: secret
          secret:
            secretName: {{ include "eggsfs.secret" . }}
            defaultMode: 256 # 0400
        - { name: private, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: socket, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
{{- end }}
