# shellcheck shell=bash disable=SC2034
# The chart's release, and what an operator types to look after it.
CHART=/lab/deploy/kubernetes/chart
VALUES=(--values "$LAB/settings/values.yaml")
HOSTS=app.kubernetes.io/component=host
MOUNTS=app.kubernetes.io/component=mount

# Helm mentions each link in the chart at every run.
helm() { command helm "$@" 2> >(grep -v 'found symbolic link' >&2); }

ctl() { kubectl exec "${ctl_pod:-eggsfs-0}" --container host -- eggsctl "$@"; }

upgrade() { helm upgrade eggsfs "$CHART" --reuse-values --timeout 10m "$@" >/dev/null; }

node_of() { echo "n$(($1 % 3 + 1))"; }

# Gives a host new, empty volumes on its node.
make_volumes() { # number of the host
    local claim node path
    node=$(node_of "$1")
    for claim in {data,disk-0,disk-1,disk-2}-eggsfs-"$1"; do
        path=/var/volumes/$claim
        rm -rf "/lab/run/nodes/$node$path"
        mkdir -p "/lab/run/nodes/$node$path"
        cat <<EOF
---
apiVersion: v1
kind: PersistentVolume
metadata: { name: $claim, labels: { host: eggsfs-$1 } }
spec:
  storageClassName: local
  accessModes: [ReadWriteOnce]
  capacity: { storage: 20Gi }
  local: { path: $path }
  claimRef: { namespace: eggsfs, name: $claim }
  nodeAffinity: { required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: In, values: [$node] }] }] } }
EOF
    done | kubectl create --filename - >/dev/null
}

# A claim goes only when its pod is gone, so this deletes both.
delete_volumes() { # number of the host
    kubectl delete pvc {data,disk-0,disk-1,disk-2}-eggsfs-"$1" --ignore-not-found --wait=false >/dev/null
    kubectl delete pod "eggsfs-$1" --ignore-not-found >/dev/null
    kubectl delete pv --selector "host=eggsfs-$1" --timeout 2m >/dev/null
}

install_release() { # chart, options of helm
    local host
    for host in 0 1 2; do kubectl get pv data-eggsfs-$host &>/dev/null || make_volumes $host; done
    helm install eggsfs "$1" "${VALUES[@]}" --wait --timeout 10m "${@:2}" >/dev/null
    settle
}

uninstall_with_volumes() {
    local host
    helm uninstall eggsfs --ignore-not-found --cascade foreground --wait --timeout 5m >/dev/null
    for host in 0 1 2 3 4; do delete_volumes $host; done
    : >/lab/run/written
}

host_count() { kubectl get statefulset eggsfs --output 'jsonpath={.spec.replicas}'; }

is_rolled_out() {
    kubectl get statefulset eggsfs --output json | jq --exit-status '.metadata.generation == .status.observedGeneration
        and ([.spec.replicas, .status.replicas, .status.updatedReplicas, .status.readyReplicas] | unique | length == 1)'
}

daemons_are_ready() {
    kubectl get daemonsets --output json | jq --exit-status 'all(.items[]; .status.numberReady == 3)'
}

settle() {
    within 900 is_rolled_out
    within 300 daemons_are_ready
    ctl status --wait --timeout 10m &>"$LOGS/status" || fail "the cluster is not healthy: $(<"$LOGS/status")"
}

# One line for each pod, which changes if the pod is replaced or restarts.
lives() { # selector
    kubectl get pods --selector "$1" --output json |
        jq --raw-output '.items[] | "\(.metadata.name) \(.metadata.uid) \([.status.containerStatuses[]?.restartCount] | add)"'
}

pod_on() { # node, selector
    kubectl get pods --selector "$2" --field-selector "spec.nodeName=$1" --output 'jsonpath={.items[0].metadata.name}'
}

replace_pods() { # selector, nodes
    local node
    for node in "${@:2}"; do
        kubectl delete pod "$(pod_on "$node" "$1")" >/dev/null
        sleep 2
        within 300 daemons_are_ready
    done
}

# A mount waits a minute for a cluster without quorum, so the load alone would not show that two hosts were down.
watch_hosts() {
    local host down
    while sleep 1; do
        down=()
        for host in 0 1 2; do
            timeout 2 bash -c ": </dev/tcp/eggsfs-$host.eggsfs.eggsfs.svc/5000" 2>/dev/null || down+=("eggsfs-$host")
        done
        echo "$(date +%T) ${down[*]}"
    done >"$LOGS/$ACT.down" &
    watcher=$!
}

at_most_down() { # count
    kill "$watcher"
    if awk -v most="$1" 'NF - 1 > most { print; found = 1 } END { exit !found }' "$LOGS/$ACT.down"; then fail "these hosts were down"; fi
    say "hosts down, in order: $(cut -d' ' -f2- "$LOGS/$ACT.down" | uniq | xargs | sed 's/^$/none/')"
}

# Copies a directory of the cluster to /lab/run/copy.
fetch() { # directory
    rm -rf /lab/run/copy
    (umask 077 && kubectl get secret eggsfs --output 'jsonpath={.data.secret}' | base64 --decode | tee /run/secret >/run/secret.closed)
    EGGS_SECRET_FILE=/run/secret eggsctl --shuckle eggsfs-0.eggsfs.eggsfs.svc:5000 get -r "$1" /lab/run/copy >/dev/null
}

check_all_files() {
    [[ -s /lab/run/written ]] || return 0
    fetch /lab
    (cd /lab/run/copy && md5sum --check --quiet /lab/run/written) || fail "a file of an earlier act is lost"
    ctl verify -r /lab >"$LOGS/verify" 2>&1 || fail "blocks are missing: $(tail "$LOGS/verify")"
    say "all $(wc -l </lab/run/written) files so far are right, with all their blocks"
}
