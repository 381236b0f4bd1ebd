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

{{/* The first hosts, which found the cluster. Later ones are left out, so that another hosts.count restarts no pod. */}}
{{- define "eggsfs.peers" -}}
{{- range $number := until (int (min .Values.hosts.count (max 3 .Values.hosts.replicas))) -}}
{{ if $number }},{{ end }}{{ include "eggsfs.name" $ }}-{{ $number }}.{{ include "eggsfs.domain" $ }}:5000
{{- end -}}
{{- end -}}

{{/* What all pods have in common. The arguments are the root, and the values of hosts, mounts or gateways. */}}
{{- define "eggsfs.pod" -}}
automountServiceAccountToken: {{ hasKey (last .) "usesApi" }}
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

{{/* The claims of a host, as text that changes when they do. */}}
{{- define "eggsfs.claims" -}}
{{- range $number, $claim := prepend (.Values.hosts.disks | default list) .Values.hosts.data -}}
{{ if $number }}, {{ end }}{{ $claim.size }}{{ with $claim.storageClass }} of {{ . }}{{ end }}
{{- end -}}
{{- end -}}

{{/* The arguments of these two are the root, and the name of a part such as `supervisor`. */}}
{{- define "eggsfs.partLabels" -}}
{{ include "eggsfs.labels" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{- define "eggsfs.metadata" -}}
name: {{ include "eggsfs.name" (first .) }}-{{ last . }}
namespace: {{ (first .).Release.Namespace }}
labels:
  {{- include "eggsfs.partLabels" . | nindent 2 }}
{{- end -}}

{{/* The ServiceAccount of `part`, which may do what `rules` say in the namespace. */}}
{{- define "eggsfs.account" }}
{{- $metadata := include "eggsfs.metadata" (list .root .part) | fromYaml }}
{{- with .annotations }}{{ $_ := set $metadata "annotations" . }}{{ end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- toYaml $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- toYaml $metadata | nindent 2 }}
rules:
  {{- toYaml .rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- toYaml $metadata | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $metadata.name }} }
subjects: [{ kind: ServiceAccount, name: {{ $metadata.name }}, namespace: {{ $metadata.namespace | quote }} }]
{{- end }}

{{- define "eggsfs.unprivileged" -}}
runAsNonRoot: true
runAsUser: 10001
runAsGroup: 10001
fsGroup: 10001
seccompProfile: { type: RuntimeDefault }
{{- end -}}

{{/* A pod that runs the script of `part` with `variables`. It has the cluster secret, so it runs where hosts do. */}}
{{- define "eggsfs.script" -}}
{{- $root := .root -}}
serviceAccountName: {{ include "eggsfs.name" $root }}-{{ .part }}
{{ include "eggsfs.pod" (list $root (merge (dict "usesApi" true) $root.Values.hosts)) }}
securityContext:
  {{- include "eggsfs.unprivileged" . | nindent 2 }}
containers:
  - name: {{ .part }}
    {{- include "eggsfs.image" $root | nindent 4 }}
    command:
      - bash
      - -c
      - |
        {{- $root.Files.Get "files/api.sh" | trim | nindent 8 }}
        {{- $root.Files.Get (printf "files/%s.sh" .part) | trim | nindent 8 }}
    env:
      - { name: NAME, value: {{ include "eggsfs.name" $root | quote }} }
      - { name: NAMESPACE, value: {{ $root.Release.Namespace | quote }} }
      - { name: EGGS_SHUCKLE, value: {{ include "eggsfs.peers" $root | quote }} }
      # The root file system is read-only, and an emptyDir would hold up `kubectl drain`.
      - { name: TMPDIR, value: /dev/shm }
      {{- with $root.Values.apiServer }}
      - { name: API_SERVER, value: {{ . | quote }} }
      {{- end }}
      {{- range $name, $value := .variables }}
      - { name: {{ $name }}, value: {{ $value | quote }} }
      {{- end }}
    securityContext:
      {{- include "eggsfs.confined" . | nindent 6 }}
    resources:
      requests: { cpu: 10m, memory: 64Mi }
    volumeMounts:
      - { name: secret, mountPath: /etc/eggsfs, readOnly: true }
volumes:
  - name: secret
    secret:
      secretName: {{ include "eggsfs.secret" $root }}
      defaultMode: 256 # 0400
{{- end -}}
