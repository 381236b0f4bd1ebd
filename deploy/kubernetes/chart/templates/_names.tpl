{{/* The name of the hosts' StatefulSet and Service. The other objects add an ending. */}}
{{- define "eggsfs.name" -}}
{{- ternary .Release.Name (printf "%s-eggsfs" .Release.Name) (contains "eggsfs" .Release.Name) | trunc 50 | trimSuffix "-" -}}
{{- end -}}

{{- define "eggsfs.labels" -}}
app.kubernetes.io/name: eggsfs
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "eggsfs.hostLabels" -}}
{{ include "eggsfs.labels" . }}
app.kubernetes.io/component: host
{{- end -}}

{{- define "eggsfs.mountLabels" -}}
{{ include "eggsfs.labels" . }}
app.kubernetes.io/component: mount
{{- end -}}

{{- define "eggsfs.s3Labels" -}}
{{ include "eggsfs.labels" . }}
app.kubernetes.io/component: s3
{{- end -}}

{{- define "eggsfs.s3Login" -}}
{{ .Values.s3.loginSecret | default (printf "%s-s3" (include "eggsfs.name" .)) }}
{{- end -}}

{{- define "eggsfs.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion | toString) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end -}}

{{- define "eggsfs.secret" -}}
{{ .Values.existingSecret | default (include "eggsfs.name" .) }}
{{- end -}}

{{/* What follows the name of a host's pod in its address. The name stays when the pod gets another IP address. */}}
{{- define "eggsfs.domain" -}}
{{ include "eggsfs.name" . }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "eggsfs.peers" -}}
{{- range $number := until (int .Values.hosts.count) -}}
{{ if $number }},{{ end }}{{ include "eggsfs.name" $ }}-{{ $number }}.{{ include "eggsfs.domain" $ }}:5000
{{- end -}}
{{- end -}}

{{/* What all pods have in common. The arguments are the root, and the values of hosts, mounts or gateways. */}}
{{- define "eggsfs.pod" -}}
automountServiceAccountToken: false
# A Service named `eggs` would otherwise set variables that the programs read.
enableServiceLinks: false
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . | quote }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick (last .) "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "eggsfs.confined" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: { drop: [ALL] }
{{- end -}}

{{- define "eggsfs.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .storageClass }}
storageClassName: {{ . | quote }}
{{- end }}
resources:
  requests:
    storage: {{ .size | quote }}
{{- end -}}
