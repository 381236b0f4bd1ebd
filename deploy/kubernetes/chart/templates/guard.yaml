{{- /* What refuses to remove a host that has data. policy.yaml covers acts that go around it: see ADR 0073. */}}
{{- $name := include "eggsfs.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $count := int .Values.hosts.count }}

{{- $set := (lookup "apps/v1" "StatefulSet" $namespace $name) }}
{{- $nextHost := printf "data-%s-%d" $name $count }}
{{- if and (not $set) (lookup "v1" "PersistentVolumeClaim" $namespace $nextHost) }}
{{- fail (printf "hosts.count must include the host of the claim %s. Raise it, or delete the claims of hosts that were drained" $nextHost) }}
{{- end }}
{{- $nextDisk := printf "disk-%d-%s-0" (len (.Values.hosts.disks | default list)) $name }}
{{- if (lookup "v1" "PersistentVolumeClaim" $namespace $nextDisk) }}
{{- fail (printf "hosts.disks must include the disk of the claim %s: disks cannot be taken from the hosts" $nextDisk) }}
{{- end }}
{{- $claims := dig "metadata" "annotations" "eggsfs/claims" "" $set }}
{{- if and $claims (ne $claims (include "eggsfs.claims" .)) }}
{{- fail (printf "hosts.data and hosts.disks must stay as they are (%s) while the StatefulSet exists. Grow the claims with `kubectl patch`, run `kubectl -n %s delete statefulset %s --cascade=orphan`, which stops no pod, and upgrade again" $claims $namespace $name) }}
{{- end }}
{{- /* No host waits for a bucket before it stops, so the supervisor would restart them all without it. */}}
{{- $buckets := list (printf "%v:CLOUD" .Values.cloud.bucket) (printf "%v:CLOUD" .Values.cloud.drainedBucket) }}
{{- range .Values.hosts.extraArgs }}
{{- $buckets = append $buckets (trimPrefix "--disk=" (toString .)) }}
{{- end }}
{{- range dig "spec" "template" "spec" "containers" list $set }}
{{- range .args }}
{{- $disk := trimPrefix "--disk=" . }}
{{- if and (hasSuffix ":CLOUD" $disk) (not (has $disk $buckets)) }}
{{- fail (printf "cloud.bucket must keep %[1]s, or its files cannot be read. To give it up, run `eggsctl disk drain --wait %[1]s`, and add --set cloud.drainedBucket=%[1]s" (trimSuffix ":CLOUD" $disk)) }}
{{- end }}
{{- end }}
{{- end }}
{{- $csi := .Values.csi | default dict }}
{{- $mounter := (lookup "apps/v1" "DaemonSet" $namespace (printf "%s-csi-mounter" $name)) }}
{{- $driver := dig "metadata" "annotations" "eggsfs/driver" "" $mounter }}
{{- if and $driver (not (and $csi.enabled (eq $driver (toString $csi.driverName)))) }}
{{- range (lookup "v1" "PersistentVolume" "" "").items }}
{{- if eq $driver (dig "spec" "csi" "driver" "" .) }}
{{- fail (printf "csi.enabled must stay true, and csi.driverName %s, while the volume %s exists" $driver .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}

{{- $hook := dict "helm.sh/hook" "pre-upgrade,pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $rules := list (dict "apiGroups" (list "apps") "resources" (list "statefulsets") "resourceNames" (list $name) "verbs" (list "get" "patch")) }}
{{- include "eggsfs.account" (dict "root" . "part" "guard" "rules" $rules "annotations" (merge (dict "helm.sh/hook-weight" "-1") $hook)) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "eggsfs.metadata" (list . "guard") | nindent 2 }}
  annotations:
    {{- merge (dict "helm.sh/hook-output-log-policy" "hook-failed") $hook | toYaml | nindent 4 }}
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 240
  template:
    metadata:
      labels:
        {{- include "eggsfs.partLabels" (list . "guard") | nindent 8 }}
    spec:
      restartPolicy: Never
      {{- include "eggsfs.script" (dict "root" . "part" "guard" "variables" (dict "COUNT" $count "BUCKETS" (join " " $buckets))) | nindent 6 }}
