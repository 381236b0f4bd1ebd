#!/usr/bin/env bash
# A Kubernetes cluster of three workers on this machine, with EggsFS from this checkout. Needs docker, kind, kubectl and helm.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

name=${EGGS_DEVBOX:-eggsfs}

usage() {
    cat >&2 <<END
usage: $0 COMMAND
  create              makes the kind cluster '$name' (EGGS_DEVBOX)
  deploy [OPTION]...  builds the image, and installs or upgrades the chart; the options are those of helm
  status              shows the pods, and what the cluster says of itself
  try                 writes a file through the mount of one node, and reads it on every node
  delete              deletes the kind cluster with all its data
END
    exit 2
}

need() {
    for tool; do
        command -v "$tool" >/dev/null || { echo "$0: $tool is not installed" >&2 && exit 1; }
    done
}

# Every call names the context, so that none reaches another cluster.
kube() { kubectl --context "kind-$name" --namespace eggsfs "$@"; }

case ${1:-} in
create)
    need docker kind
    kind create cluster --name "$name" --wait 5m --config - <<END
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes: [{ role: control-plane }, { role: worker }, { role: worker }, { role: worker }]
END
    ;;
deploy)
    need docker kind helm
    docker build --file deploy/container/Dockerfile --tag localhost/eggsfs:devbox .
    # Hosts restart only when the tag changes. Mounts restart when their pods are deleted.
    tag=$(docker image inspect --format '{{.Id}}' localhost/eggsfs:devbox)
    tag=devbox-${tag: -12}
    docker tag localhost/eggsfs:devbox "localhost/eggsfs:$tag"
    kind load docker-image --name "$name" "localhost/eggsfs:$tag"
    helm upgrade --install eggsfs deploy/kubernetes/chart --kube-context "kind-$name" --namespace eggsfs --create-namespace \
        --set "image.tag=$tag" --set hosts.resources=null --wait --timeout 10m "${@:2}"
    ;;
status)
    need kubectl
    kube get pods,persistentvolumeclaims --output wide
    kube exec eggsfs-0 --container host -- eggsctl status
    ;;
try)
    need kubectl
    kube exec daemonset/eggsfs-mount -- sh -c 'date >/host/files/devbox'
    for pod in $(kube get pods --selector app.kubernetes.io/component=mount --output name); do
        echo -n "$pod: "
        kube exec "$pod" -- cat /host/files/devbox
    done
    ;;
delete)
    need kind
    kind delete cluster --name "$name"
    ;;
*) usage ;;
esac
