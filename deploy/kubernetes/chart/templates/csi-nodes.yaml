{{- $name := include "eggsfs.name" . }}
{{- $csi := .Values.csi | default dict }}
{{- if $csi.enabled }}
{{- if not $csi.node }}
{{- fail "csi.enabled must go with the other values of csi, which an older chart lacks: use --reset-then-reuse-values" }}
{{- end }}
{{- $state := printf "/var/lib/eggsfs-csi/%s" $csi.driverName }}
{{- $kubelet := trimSuffix "/" $csi.kubeletDir -}}
# The plugin answers the kubelet and makes bind mounts. Its restart disturbs no program, so it has rolling updates.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "eggsfs.metadata" (list . "csi-node") | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "eggsfs.partLabels" (list . "csi-node") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "eggsfs.partLabels" (list . "csi-node") | nindent 8 }}
    spec:
      {{- include "eggsfs.pod" (list . $csi.node) | nindent 6 }}
      # While the mounter is away, only the plugin holds the mounts, and it waits a minute for the mounter.
      terminationGracePeriodSeconds: 90
      securityContext: { runAsUser: 0, runAsGroup: 0 }
      containers:
        - name: node
          {{- include "eggsfs.image" . | nindent 10 }}
          command: [eggs-csi, node]
          args:
            - --driver-name={{ $csi.driverName }}
            - --node-id=$(NODE_NAME)
            - --state-dir={{ $state }}
            - --endpoint=unix://{{ $kubelet }}/plugins/{{ $csi.driverName }}/csi.sock
            - --registration-dir={{ $kubelet }}/plugins_registry
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          securityContext: { privileged: true, readOnlyRootFilesystem: true }
          resources:
            {{- toYaml $csi.node.resources | nindent 12 }}
          # Both have the paths of the node, because the kubelet and the mounter name files in them.
          volumeMounts:
            - { name: kubelet, mountPath: {{ $kubelet | quote }}, mountPropagation: Bidirectional }
            - { name: state, mountPath: {{ $state }}, mountPropagation: Bidirectional }
      volumes:
        - { name: kubelet, hostPath: { path: {{ $kubelet | quote }}, type: Directory } }
        - { name: state, hostPath: { path: {{ $state }}, type: DirectoryOrCreate } }
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "eggsfs.metadata" (list . "csi-mounter") | nindent 2 }}
  annotations:
    eggsfs/driver: {{ $csi.driverName }}
spec:
  # A new pod breaks the open files of the node's programs, so the operator picks the time for each node.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels:
      {{- include "eggsfs.partLabels" (list . "csi-mounter") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "eggsfs.partLabels" (list . "csi-mounter") | nindent 8 }}
    spec:
      {{- include "eggsfs.pod" (list . $csi.node) | nindent 6 }}
      # A mount looks at the programs that close files: docs/use/mount.md, "In containers".
      hostPID: true
      terminationGracePeriodSeconds: 180
      securityContext: { runAsUser: 0, runAsGroup: 0 }
      containers:
        - name: mounter
          {{- include "eggsfs.image" . | nindent 10 }}
          command: [eggs-csi, mounter]
          args:
            - --state-dir={{ $state }}
            - --cache-dir=/var/cache/eggsfs
            - --cache-size={{ $csi.mounter.cache.size }}
            {{- range $csi.mounter.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          env:
            # The addresses in a volume's login may be those of hosts that were removed since.
            - { name: EGGS_SHUCKLE, value: {{ include "eggsfs.peers" . | quote }} }
          securityContext: { privileged: true, readOnlyRootFilesystem: true }
          resources:
            {{- toYaml $csi.mounter.resources | nindent 12 }}
          volumeMounts:
            - { name: state, mountPath: {{ $state }}, mountPropagation: Bidirectional }
            - { name: cache, mountPath: /var/cache/eggsfs }
            - { name: run, mountPath: /run/eggsfs }
      volumes:
        - { name: state, hostPath: { path: {{ $state }}, type: DirectoryOrCreate } }
        - { name: cache, hostPath: { path: {{ printf "%s/%s" $csi.mounter.cache.hostPath $csi.driverName | quote }}, type: DirectoryOrCreate } }
        - { name: run, emptyDir: { medium: Memory } }
{{- end }}
