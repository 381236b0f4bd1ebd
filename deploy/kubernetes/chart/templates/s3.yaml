{{- $name := include "eggsfs.name" . }}
{{- $s3 := .Values.s3 }}
{{- if $s3.enabled -}}
{{- if and (ne $s3.service.type "ClusterIP") (not $s3.tlsSecret) (not $s3.service.allowPlain) }}
{{- fail "s3.service.type must be ClusterIP, unless s3.tlsSecret or s3.service.allowPlain is set" }}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-s3
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eggsfs.s3Labels" . | nindent 4 }}
  {{- with $s3.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $s3.service.type }}
  selector:
    {{- include "eggsfs.s3Labels" . | nindent 4 }}
  ports:
    - { name: s3, port: 9000, targetPort: s3, appProtocol: {{ if $s3.tlsSecret }}https{{ else }}http{{ end }} }
---
# Prometheus finds the gateways by this Service. A load balancer does not publish its port.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-s3-metrics
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eggsfs.s3Labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector:
    {{- include "eggsfs.s3Labels" . | nindent 4 }}
  ports:
    - { name: s3-metrics, port: 5007, targetPort: s3-metrics }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "eggsfs.metadata" (list . "s3") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "eggsfs.s3Labels" . | nindent 6 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-s3
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eggsfs.s3Labels" . | nindent 4 }}
spec:
  replicas: {{ $s3.count }}
  selector:
    matchLabels:
      {{- include "eggsfs.s3Labels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "eggsfs.s3Labels" . | nindent 8 }}
    spec:
      {{- include "eggsfs.pod" (list . $s3) | nindent 6 }}
      terminationGracePeriodSeconds: 70
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "eggsfs.s3Labels" . | nindent 14 }}
      securityContext:
        {{- include "eggsfs.unprivileged" . | nindent 8 }}
      initContainers:
        # Kubernetes lets the group read the login, and eggs-s3 refuses such a file.
        - name: login
          {{- include "eggsfs.image" . | nindent 10 }}
          command: [install, -m, "600", /login/login, /etc/eggsfs/login]
          securityContext:
            {{- include "eggsfs.confined" . | nindent 12 }}
          volumeMounts:
            - { name: login-secret, mountPath: /login, readOnly: true }
            - { name: login, mountPath: /etc/eggsfs }
      containers:
        - name: s3
          {{- include "eggsfs.image" . | nindent 10 }}
          command: [eggs-s3]
          args:
            - --login-file=/etc/eggsfs/login
            - --listen=0.0.0.0:9000
            - --metrics-listen=0.0.0.0:5007
            {{- if $s3.tlsSecret }}
            - --tls-certificate=/tls/tls.crt
            - --tls-key=/tls/tls.key
            {{- else }}
            - --plain
            {{- end }}
            {{- range $s3.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          env:
            # The addresses in the login may be those of hosts that were removed since.
            - { name: EGGS_SHUCKLE, value: {{ include "eggsfs.peers" . | quote }} }
          # Requests keep coming until every node has taken the pod out of the Service.
          lifecycle:
            preStop:
              exec: { command: [sleep, "10"] }
          ports:
            - { name: s3, containerPort: 9000 }
            - { name: s3-metrics, containerPort: 5007 }
          readinessProbe:
            httpGet: { path: /healthz, port: s3-metrics }
            periodSeconds: 5
            timeoutSeconds: 3
          # A restart does not help a gateway that waits for the cluster.
          startupProbe:
            httpGet: { path: /metrics, port: s3-metrics }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          livenessProbe:
            httpGet: { path: /metrics, port: s3-metrics }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 9
          securityContext:
            {{- include "eggsfs.confined" . | nindent 12 }}
          resources:
            {{- toYaml $s3.resources | nindent 12 }}
          volumeMounts:
            - { name: login, mountPath: /etc/eggsfs, readOnly: true }
            {{- if $s3.tlsSecret }}
            - { name: tls, mountPath: /tls, readOnly: true }
            {{- end }}
      volumes:
        - name: login-secret
          secret:
            secretName: {{ include "eggsfs.s3Login" . | quote }}
            defaultMode: 256 # 0400
        - name: login
          emptyDir: { medium: Memory, sizeLimit: 1Mi }
        {{- with $s3.tlsSecret }}
        - name: tls
          secret:
            secretName: {{ . | quote }}
            defaultMode: 256 # 0400
        {{- end }}
{{- end }}
