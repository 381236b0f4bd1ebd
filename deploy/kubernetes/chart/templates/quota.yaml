{{- if or (contains "gke" .Capabilities.KubeVersion.Version) (.Capabilities.APIVersions.Has "networking.gke.io/v1") }}
# GKE refuses pods of the class system-node-critical in a namespace that has no quota for them.
apiVersion: v1
kind: ResourceQuota
metadata:
  {{- include "eggsfs.metadata" (list . "critical") | nindent 2 }}
spec:
  hard: { pods: 1M }
  scopeSelector:
    matchExpressions: [{ scopeName: PriorityClass, operator: In, values: [system-node-critical] }]
{{- end }}
