{{- $name := include "eggsfs.name" . }}
{{- $makesLogin := and .Values.mount.enabled (not .Values.mount.loginSecret) }}
{{- $pods := list }}
{{- range $number := until (int .Values.hosts.count) }}
{{- $pods = append $pods (printf "%s-%d" $name $number) }}
{{- end }}
{{- $rules := list
  (dict "apiGroups" (list "apps") "resources" (list "statefulsets") "resourceNames" (list $name) "verbs" (list "get"))
  (dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "get"))
  (dict "apiGroups" (list "") "resources" (list "pods") "resourceNames" $pods "verbs" (list "delete"))
  (dict "apiGroups" (list "") "resources" (list "pods/eviction") "resourceNames" $pods "verbs" (list "create")) }}
{{- if $makesLogin }}
{{- $rules = append $rules
  (dict "apiGroups" (list "") "resources" (list "secrets") "resourceNames" (list (printf "%s-mount" $name)) "verbs" (list "get" "patch")) }}
{{- $rules = append $rules
  (dict "apiGroups" (list "") "resources" (list "secrets") "resourceNames" (list (printf "%s-mount-spare" $name)) "verbs" (list "get")) }}
{{- end }}
{{- include "eggsfs.account" (dict "root" . "part" "supervisor" "rules" $rules) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "eggsfs.metadata" (list . "supervisor") | nindent 2 }}
spec:
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels:
      {{- include "eggsfs.partLabels" (list . "supervisor") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "eggsfs.partLabels" (list . "supervisor") | nindent 8 }}
    spec:
      {{- $variables := ternary (dict "LOGIN_SECRET" (printf "%s-mount" $name)) (dict) (not (not $makesLogin)) }}
      {{- include "eggsfs.script" (dict "root" . "part" "supervisor" "variables" $variables) | nindent 6 }}
{{- if $makesLogin }}
---
# The supervisor puts the login of the mounts here, so that nodes need no cluster secret.
apiVersion: v1
kind: Secret
metadata:
  {{- include "eggsfs.metadata" (list . "mount") | nindent 2 }}
{{- with dig "data" "login" "" (lookup "v1" "Secret" .Release.Namespace (printf "%s-mount" $name)) }}
---
# `--force` empties the Secret above, and the supervisor restores it from this copy. As a hook, the copy is not changed by a rollback.
apiVersion: v1
kind: Secret
metadata:
  {{- include "eggsfs.metadata" (list $ "mount-spare") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-1"
data:
  login: {{ . | quote }}
{{- end }}
{{- end }}
