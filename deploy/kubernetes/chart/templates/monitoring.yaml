{{- $name := include "eggsfs.name" . }}
{{- $labels := include "eggsfs.labels" . | fromYaml }}
{{- with .Values.monitoring.serviceMonitor }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .namespace | default $.Release.Namespace }}
  labels:
    {{- merge (dict) .labels $labels | toYaml | nindent 4 }}
spec:
  namespaceSelector:
    matchNames: [{{ $.Release.Namespace | quote }}]
  selector:
    matchLabels:
      {{- toYaml $labels | nindent 6 }}
  endpoints:
    {{- $monitor := . }}
    {{- range $port, $job := dict "eggsfs" "eggsfs" "mount" "eggsfs-mounts" "cache" "eggsfs-caches" "s3-metrics" "eggsfs-s3" }}
    - port: {{ $port }}
      interval: {{ $monitor.interval }}
      scrapeTimeout: {{ $monitor.scrapeTimeout }}
      # The jobs are named as in deploy/monitoring. An instance keeps its name when its pod gets another address.
      relabelings:
        - { targetLabel: job, replacement: {{ $job }} }
        - { targetLabel: eggsfs_cluster, replacement: {{ printf "%s/%s" $.Release.Namespace $name | quote }} }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_{{ if has $port (list "mount" "cache") }}node_{{ end }}name] }
    {{- end }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ .namespace | default $.Release.Namespace }}
  labels:
    {{- merge (dict) .labels $labels | toYaml | nindent 4 }}
spec:
  {{- $.Files.Get "files/alerts.yml" | required "files/alerts.yml is missing" | trim | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.grafanaDashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  namespace: {{ .namespace | default $.Release.Namespace }}
  labels:
    {{- merge (dict) .labels $labels | toYaml | nindent 4 }}
data:
  eggsfs.json: |
    {{- $.Files.Get "files/grafana.json" | required "files/grafana.json is missing" | trim | nindent 4 }}
{{- end }}
{{- end }}
