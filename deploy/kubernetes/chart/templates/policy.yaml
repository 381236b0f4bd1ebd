{{- $name := include "eggsfs.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $count := int .Values.hosts.count }}
{{- $set := (lookup "apps/v1" "StatefulSet" $namespace $name) }}
{{- $hasPolicy := and (ne (toString .Values.admissionPolicy) "false") (.Capabilities.APIVersions.Has "admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy") }}
{{- if $hasPolicy }}
{{- $policy := printf "%s.%s" $name $namespace }}
---
# Refuses fewer hosts where the job of guard.yaml does not run: `kubectl scale`, `kubectl apply` and `--no-hooks`.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}
  labels:
    {{- include "eggsfs.labels" . | nindent 4 }}
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: { kubernetes.io/metadata.name: {{ $namespace | quote }} }
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [{{ $name | quote }}]
  variables:
    # A Scale leaves out a count of 0.
    - { name: wanted, expression: "has(object.spec) && has(object.spec.replicas) ? object.spec.replicas : 0" }
    - { name: present, expression: "has(oldObject.spec) && has(oldObject.spec.replicas) ? oldObject.spec.replicas : 0" }
  validations:
    - expression: >-
        variables.wanted >= variables.present ||
        has(oldObject.metadata.annotations) && 'eggsfs/may-shrink' in oldObject.metadata.annotations &&
        oldObject.metadata.annotations['eggsfs/may-shrink'] == string(oldObject.metadata.generation) + ':' + string(variables.wanted)
      message: >-
        fewer hosts would take files away. Drain the last hosts with `eggsctl host drain HOST --disks`,
        then lower hosts.count with `helm upgrade`, without --no-hooks
    - expression: "!has(object.spec) || !has(object.spec.updateStrategy) || object.spec.updateStrategy.type == 'OnDelete'"
      message: >-
        a rolling update would stop hosts that files depend on. To allow it, as for the chart of 0.3.0,
        run `kubectl delete validatingadmissionpolicybinding {{ $policy }}`
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $policy }}
  labels:
    {{- include "eggsfs.labels" . | nindent 4 }}
spec:
  policyName: {{ $policy }}
  validationActions: [Deny]
{{- else if and $set (lt $count (int $set.spec.replicas)) (ne (toString .Values.hosts.drainedFrom) (toString $count)) }}
{{- /* Without the policy, nothing else would stop --no-hooks. */}}
{{- fail (printf "hosts.count must not be lowered before the last hosts are drained. Run `eggsctl host drain HOST --disks` for each, and add --set hosts.drainedFrom=%d" $count) }}
{{- end }}
