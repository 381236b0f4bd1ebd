#!/usr/bin/env bash
# The first process of a node's namespaces. A node runs containerd and a kubelet, or Docker if that is its name.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
node=$1 number=$2
# shellcheck source=root.sh
. "$here/root.sh"
# shellcheck source=names.sh
. "$here/names.sh"

# The kubelet sets these unless they have its values. They are the machine's, so it gets plain files.
pretend() { # setting, value
    echo "$2" >"/run/${1##*/}"
    mount --bind "/run/${1##*/}" "/proc/sys/$1"
}

start_kubelet() {
    pretend kernel/panic 10
    pretend kernel/panic_on_oops 1
    pretend kernel/keys/root_maxkeys 1000000
    pretend kernel/keys/root_maxbytes 25000000
    pretend vm/overcommit_memory 1
    pretend vm/panic_on_oom 0
    mkdir -p /etc/cni/net.d
    jq -n --arg subnet "$PODS.$number.0/24" '{cniVersion: "1.0.0", name: "pods", plugins: [{type: "bridge", isGateway: true,
        ipam: {type: "host-local", subnet: $subnet, routes: [{dst: "0.0.0.0/0"}]}}]}' >/etc/cni/net.d/pods.conflist
    containerd --config "$LAB/settings/containerd.toml" &>"$LOGS/$node-containerd.log" &
    until [[ -S /run/containerd/containerd.sock ]]; do sleep 0.2; done
    # The kubelet waits until its log of the kernel has a writer.
    exec 8<>/dev/kmsg
    kubelet --config "$LAB/settings/kubelet.yaml" --kubeconfig "$KUBECONFIG" --node-ip "$NODES.1$number" &>"$LOGS/$node-kubelet.log" &
}

main() {
    enter_root "/lab/run/nodes/$node" /lab/cache /lab/deploy /lab/run
    mount --make-rshared /
    hostname "$node"
    echo "nameserver $CONTROL" >/etc/resolv.conf
    echo "127.0.0.1 localhost $node" >/etc/hosts
    tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
    touch "/lab/run/nodes/$node/entered"
    until ip link set eth0 up 2>/dev/null; do sleep 0.2; done
    ip address add "$NODES.1$number/24" dev eth0
    ip route add default via "$CONTROL"
    if [[ $node == docker ]]; then
        dockerd --dns "$CONTROL" &>"$LOGS/dockerd.log" &
    else
        start_kubelet
    fi
    while true; do sleep 3600 || true; done
}
main
