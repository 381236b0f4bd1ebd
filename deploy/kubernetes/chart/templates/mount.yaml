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
      # Programs have a minute to close their files, and then the mount stores what they have written.
      terminationGracePeriodSeconds: 180
      securityContext: { runAsUser: 0, runAsGroup: 0 }
      {{- if not $mount.loginSecret }}
      initContainers:
        # Only this container has the cluster secret. The node keeps its login, because a new one would start with an empty cache.
        - name: login
          {{- include "eggsfs.image" . | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              export EGGS_SECRET_FILE=/etc/eggsfs/secret
              if [ -s /login/login ] && sha256sum --status -c /login/cluster; then exit; fi
              user=node-$(printf %s "$NODE_NAME" | tail -c 59)
              eggsctl user rm "$user" 2>/dev/null || true
              umask 077
              eggsctl user add "$user" --role writer >/login/new
              mv /login/new /login/login
              sha256sum $EGGS_SECRET_FILE >/login/cluster
          env:
            - name: EGGS_SHUCKLE
              value: {{ include "eggsfs.peers" . }}
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          securityContext:
            {{- include "eggsfs.confined" . | nindent 12 }}
          volumeMounts:
            - { name: secret, mountPath: /etc/eggsfs, readOnly: true }
            - { name: login, mountPath: /login }
      {{- end }}
      containers:
        - name: mount
          {{- include "eggsfs.image" . | nindent 10 }}
          # This is no init container, because it must also run when only this container restarts.
          # A killed container leaves a dead mount, which `eggsctl mount` replaces. The mountpoint is made immutable,
          # so that no program writes to the node's disk while nothing is mounted.
          command:
            - sh
            - -ec
            - |
              if ! grep -q ' /host/files ' /proc/self/mountinfo; then
                mkdir -p /host/files
                chattr +i /host/files || echo 'programs can write below the mountpoint while nothing is mounted' >&2
              fi
              exec eggsctl mount "$@"
            - mount
          args:
            - --foreground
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
        {{- if $mount.loginSecret }}
        - name: login
          secret:
            secretName: {{ $mount.loginSecret | quote }}
            defaultMode: 256 # 0400
        {{- else }}
        - name: login
          hostPath: { path: {{ printf "/var/lib/eggsfs-logins/%s/%s" .Release.Namespace $name }}, type: DirectoryOrCreate }
        - name: secret
          secret:
            secretName: {{ include "eggsfs.secret" . }}
            defaultMode: 256 # 0400
            items:
              - { key: secret, path: secret }
              # This file says that the cluster is closed, so the secret is never sent in plain text. Its contents do not matter.
              - { key: secret, path: secret.closed }
        {{- end }}
        - name: cache
          hostPath: { path: {{ $mount.cache.hostPath | quote }}, type: DirectoryOrCreate }
        # This is the directory above the mountpoint, because the kubelet cannot bind a dead mount.
        - name: host
          hostPath: { path: {{ $mount.hostPath | quote }}, type: DirectoryOrCreate }
{{- end }}
