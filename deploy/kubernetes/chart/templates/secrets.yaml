{{- $name := include "eggsfs.name" . }}
{{- if not .Values.existingSecret }}
{{- $present := lookup "v1" "Secret" .Release.Namespace $name }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "eggsfs.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and all logins depend on this secret.
    helm.sh/resource-policy: keep
data:
  secret: {{ dig "data" "secret" (randBytes 32 | sha256sum | b64enc) $present | quote }}
{{- end }}
{{- with .Values.cloud.credentials }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-cloud
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "eggsfs.labels" $ | nindent 4 }}
data:
  {{- range $variable, $value := . }}
  {{ $variable }}: {{ $value | toString | b64enc | quote }}
  {{- end }}
{{- end }}
