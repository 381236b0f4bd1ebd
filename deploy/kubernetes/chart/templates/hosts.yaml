{{- $name := include "eggsfs.name" . }}
{{- $hosts := .Values.hosts }}
{{- if not (has (int $hosts.replicas) (list 1 3 5)) }}
{{- fail "hosts.replicas must be 1, 3 or 5" }}
{{- end }}
{{- if lt (int $hosts.count) (int $hosts.replicas) }}
{{- fail "hosts.count must be at least hosts.replicas" }}
{{- end }}
{{- if lt (mul $hosts.count (len ($hosts.disks | default list))) 6 }}
{{- fail "hosts.disks must give all hosts together at least six disks" }}
{{- end }}
{{- if not (has $hosts.antiAffinity (list "required" "preferred")) }}
{{- fail "hosts.antiAffinity must be required or preferred" }}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eggsfs.hostLabels" . | nindent 4 }}
spec:
  clusterIP: None
  # Hosts must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "eggsfs.hostLabels" . | nindent 4 }}
  ports:
    - { name: eggsfs, port: 5000, targetPort: eggsfs }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eggsfs.hostLabels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "eggsfs.hostLabels" . | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eggsfs.hostLabels" . | nindent 4 }}
  annotations:
    eggsfs/claims: {{ include "eggsfs.claims" . | quote }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $hosts.count }}
  # The first host founds the cluster only when all others answer.
  podManagementPolicy: Parallel
  # A rolling update ignores the disruption budget, and stops a host while another is down. The supervisor restarts hosts instead.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels:
      {{- include "eggsfs.hostLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "eggsfs.hostLabels" . | nindent 8 }}
      {{- with .Values.cloud.credentials }}
      annotations:
        # New credentials restart the hosts.
        checksum/cloud: {{ toJson . | sha256sum | quote }}
      {{- end }}
    spec:
      {{- include "eggsfs.pod" (list . $hosts) | nindent 6 }}
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" $hosts.topologyKey "labelSelector" (dict "matchLabels" (include "eggsfs.hostLabels" . | fromYaml)) }}
          {{- if eq $hosts.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- list (dict "weight" 100 "podAffinityTerm" $term) | toYaml | nindent 12 }}
          {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Otherwise every start would visit every block.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        # Kubernetes lets the group read the secret, and eggs-host refuses such a file.
        - name: secret
          {{- include "eggsfs.image" . | nindent 10 }}
          # A secret that was made again by mistake must not replace the only copy of the right one. Hosts change the case of a letter.
          command:
            - sh
            - -ec
            - |
              own=/var/lib/eggsfs/secret
              [ -s $own ] || exec install -m 600 /etc/eggsfs/secret $own
              chmod 600 $own
              grep -qixFf /etc/eggsfs/secret $own || { echo "the Secret is not this cluster's, which $own has" >&2; exit 1; }
          securityContext:
            {{- include "eggsfs.confined" . | nindent 12 }}
          volumeMounts:
            - { name: secret, mountPath: /etc/eggsfs, readOnly: true }
            - { name: data, mountPath: /var/lib/eggsfs }
      containers:
        - name: host
          {{- include "eggsfs.image" . | nindent 10 }}
          command: [eggs-host]
          args:
            - --data=/var/lib/eggsfs/data
            - --listen=0.0.0.0:5000
            - --host=$(POD_NAME)
            - --advertise=$(POD_NAME).{{ include "eggsfs.domain" . }}:5000
            - --peers=$(EGGS_SHUCKLE)
            - --replicas={{ $hosts.replicas }}
            {{- range $number, $disk := $hosts.disks }}
            - --disk=/disks/{{ $number }}/eggsfs:{{ $disk.class | default "FLASH" }}
            {{- end }}
            {{- with .Values.cloud.bucket }}
            - {{ printf "--disk=%s:CLOUD" . | quote }}
            {{- end }}
            {{- range $hosts.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            # `kubectl exec … -- eggsctl` uses these two as well.
            - name: EGGS_SECRET_FILE
              value: /var/lib/eggsfs/secret
            - name: EGGS_SHUCKLE
              value: {{ include "eggsfs.peers" . }}
          {{- if or .Values.cloud.credentials .Values.cloud.existingSecret }}
          envFrom:
            {{- with .Values.cloud.existingSecret }}
            - secretRef: { name: {{ . | quote }} }
            {{- end }}
            {{- if .Values.cloud.credentials }}
            - secretRef: { name: {{ $name }}-cloud }
            {{- end }}
          {{- end }}
          ports:
            - { name: eggsfs, containerPort: 5000 }
          # Ready means that the next host may stop: this one has caught up, and no file is needlessly exposed.
          readinessProbe:
            httpGet: { path: /readyz, port: eggsfs }
            periodSeconds: 5
            timeoutSeconds: 3
          # Looking through the data after a crash may take long.
          startupProbe:
            httpGet: { path: /metrics, port: eggsfs }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 4320
          # /healthz also fails for a lost disk or a wrong clock, and a restart does not help then.
          livenessProbe:
            httpGet: { path: /metrics, port: eggsfs }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 12
          securityContext:
            {{- include "eggsfs.confined" . | nindent 12 }}
          resources:
            {{- toYaml $hosts.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/eggsfs }
            {{- range $number, $_ := $hosts.disks }}
            - { name: disk-{{ $number }}, mountPath: /disks/{{ $number }} }
            {{- end }}
      volumes:
        - name: secret
          secret:
            secretName: {{ include "eggsfs.secret" . }}
            defaultMode: 256 # 0400
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        {{- include "eggsfs.claim" $hosts.data | nindent 8 }}
    {{- range $number, $disk := $hosts.disks }}
    - metadata: { name: disk-{{ $number }} }
      spec:
        {{- include "eggsfs.claim" $disk | nindent 8 }}
    {{- end }}
