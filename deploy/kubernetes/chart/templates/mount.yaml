{{- $name := include "eggsfs.name" . }}
{{- $mount := .Values.mount }}
{{- if $mount.enabled -}}
# Prometheus finds the mounts and their caches by this Service.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-mount
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eggsfs.mountLabels" . | nindent 4 }}
spec:
  clusterIP: None
  selector:
    {{- include "eggsfs.mountLabels" . | nindent 4 }}
  ports:
    - { name: mount, port: 9500, targetPort: mount }
    {{- if $mount.cache.serve }}
    - { name: cache, port: 5006, targetPort: cache }
    {{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-mount
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eggsfs.mountLabels" . | nindent 4 }}
spec:
  # A new pod breaks the open files of the node's programs, so the operator picks the time for each node.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels:
      {{- include "eggsfs.mountLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "eggsfs.mountLabels" . | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: mount
    spec:
      {{- include "eggsfs.pod" (list . $mount) | nindent 6 }}
      # The mount looks at the programs that close files: docs/use/mount.md, "In containers".
      hostPID: true
      # The mount stores what programs have written.
      terminationGracePeriodSeconds: 180
      securityContext: { runAsUser: 0, runAsGroup: 0 }
      containers:
        - name: mount
          {{- include "eggsfs.image" . | nindent 10 }}
          # A second release would replace the mount of the first, and show its programs other files.
          command:
            - sh
            - -ec
            - |
              for mark in /host/.release /var/cache/eggsfs/.release; do
                [ -s $mark ] || echo "$RELEASE" >$mark
                grep -qxF "$RELEASE" $mark && continue
                echo "the release $(cat $mark) has these directories of the node: set mount.hostPath and mount.cache.hostPath," \
                  "or delete the file .release in both if that release is gone" >&2
                exit 1
              done
              exec eggsctl mount "$@"
            - mount
          args:
            - --foreground
            # Between two containers, programs get errors, and never see an empty directory.
            - --keep-mounted
            - --allow-other
            - --metrics=0.0.0.0:9500
            - --cache-size={{ $mount.cache.size }}
            {{- range $mount.extraArgs }}
            - {{ . | quote }}
            {{- end }}
            - /host/files
            - {{ $mount.directory | quote }}
          env:
            - &shuckle
              name: EGGS_SHUCKLE
              value: {{ include "eggsfs.peers" . }}
            - &login
              name: EGGS_LOGIN_FILE
              value: /etc/eggsfs/login
            - { name: RELEASE, value: {{ printf "%s/%s" .Release.Namespace $name | quote }} }
          ports:
            - { name: mount, containerPort: 9500 }
          readinessProbe:
            httpGet: { path: /healthz, port: mount }
            periodSeconds: 5
            timeoutSeconds: 3
          # It mounts only once the cluster answers.
          startupProbe:
            httpGet: { path: /healthz, port: mount }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          # /healthz fails if the process hangs, but not if it only waits for the cluster.
          livenessProbe:
            httpGet: { path: /healthz, port: mount }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 9
          # Kubernetes propagates mounts to the node only from privileged containers.
          securityContext: { privileged: true, readOnlyRootFilesystem: true }
          resources:
            {{- toYaml $mount.resources | nindent 12 }}
          volumeMounts:
            - { name: login, mountPath: /etc/eggsfs, readOnly: true }
            - { name: cache, mountPath: /var/cache/eggsfs }
            - { name: host, mountPath: /host, mountPropagation: Bidirectional }
            - { name: run, mountPath: /run/eggsfs }
        {{- if $mount.cache.serve }}
        - name: cache
          {{- include "eggsfs.image" . | nindent 10 }}
          command: [eggsctl, cache, serve]
          args:
            - --listen=0.0.0.0:5006
            - --advertise=$(POD_IP):5006
            - --peer-size={{ $mount.cache.peerSize }}
          env:
            - *shuckle
            - *login
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
          ports:
            - { name: cache, containerPort: 5006 }
          readinessProbe:
            httpGet: { path: /healthz, port: cache }
            periodSeconds: 5
            timeoutSeconds: 3
          securityContext:
            {{- include "eggsfs.confined" . | nindent 12 }}
          resources:
            {{- toYaml $mount.cache.resources | nindent 12 }}
          volumeMounts:
            - { name: login, mountPath: /etc/eggsfs, readOnly: true }
            - { name: cache, mountPath: /var/cache/eggsfs }
        {{- end }}
      volumes:
        - name: login
          secret:
            secretName: {{ $mount.loginSecret | default (printf "%s-mount" $name) | quote }}
            defaultMode: 256 # 0400
            # The pod waits until the Secret has this key.
            items: [{ key: login, path: login }]
        - name: cache
          hostPath: { path: {{ $mount.cache.hostPath | quote }}, type: DirectoryOrCreate }
        - { name: run, emptyDir: { medium: Memory } }
        # This is the directory above the mountpoint, because the kubelet cannot bind a dead mount.
        - name: host
          hostPath: { path: {{ $mount.hostPath | quote }}, type: DirectoryOrCreate }
{{- end }}
