# Rendered from the chart by deploy/kubernetes/check.sh --write. See docs/operate/kubernetes.md.
---
# Source: eggsfs/templates/policy.yaml
# Refuses fewer hosts where the job of guard.yaml does not run: `kubectl scale`, `kubectl apply` and `--no-hooks`.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: eggsfs.eggsfs
  labels:
    app.kubernetes.io/name: eggsfs
    app.kubernetes.io/instance: "eggsfs"
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: { kubernetes.io/metadata.name: "eggsfs" }
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: ["eggsfs"]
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
        run `kubectl delete validatingadmissionpolicybinding eggsfs.eggsfs`
---
# Source: eggsfs/templates/policy.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: eggsfs.eggsfs
  labels:
    app.kubernetes.io/name: eggsfs
    app.kubernetes.io/instance: "eggsfs"
spec:
  policyName: eggsfs.eggsfs
  validationActions: [Deny]

