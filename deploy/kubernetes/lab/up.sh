#!/usr/bin/env bash
# Within the lab's namespaces: starts the network, Kubernetes' control plane, three nodes, and a fourth one for Docker.
set -euo pipefail
# shellcheck source=steps.sh
. "$(dirname "${BASH_SOURCE[0]}")/steps.sh"
cd /lab/run

daemon() { # name of its log, command
    setsid --fork "${@:2}" &>"$LOGS/$1.log" </dev/null
}

make_network() {
    ip link add nodes type bridge
    ip address add "$CONTROL/24" dev nodes
    ip address add "$API/32" dev nodes
    ip link set nodes up
    echo 1 >/proc/sys/net/ipv4/ip_forward
    printf 'nameserver %s\nsearch cluster.local\noptions ndots:5\n' "$CONTROL" >/etc/resolv.conf
    echo "127.0.0.1 localhost lab" >/etc/hosts
}

# Nothing is started unless the lab is shut in. A packet could leave only by a device that the lab has not made.
check_walls() {
    [[ $(ip -json link show up | jq -c 'map(.ifname)') == '["lo","nodes"]' ]] || fail "the lab has a foreign network device"
    [[ -z $(ip route show default; ip -6 route show default) ]] || fail "the lab has a route out"
    [[ -z $(find /dev -type b) ]] || fail "the lab sees a disk"
    local path
    for path in /proc/sys/kernel/panic /sys/kernel /lab/cache /lab/deploy; do
        [[ $(findmnt --noheadings --output VFS-OPTIONS --target $path | tail -n 1) == ro,* ]] || fail "the lab can change $path"
    done
}

make_certificates() {
    local new=(openssl req -x509 -newkey rsa:2048 -nodes)
    "${new[@]}" -keyout authority.key -out authority -subj /CN=lab
    "${new[@]}" -keyout key -out certificate -subj /CN=kubernetes -CA authority -CAkey authority.key \
        -addext basicConstraints=CA:FALSE -addext "subjectAltName=IP:$CONTROL,IP:$API,DNS:kubernetes.default.svc"
}

start_control_plane() {
    local token program
    token=$(openssl rand -hex 16)
    make_certificates 2>/dev/null
    echo "$token,admin,1,system:masters" >tokens
    {
        kubectl config set-cluster lab --server "https://$CONTROL" --certificate-authority /lab/run/authority
        kubectl config set-credentials admin --token "$token"
        kubectl config set-context lab --cluster lab --user admin --namespace eggsfs
        kubectl config use-context lab
    } >/dev/null
    daemon etcd etcd --data-dir etcd --unsafe-no-fsync
    daemon apiserver kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address="$CONTROL" --secure-port=443 \
        --tls-cert-file=certificate --{tls-private,service-account,service-account-signing}-key-file=key --token-auth-file=tokens \
        --service-account-issuer=lab --authorization-mode=RBAC --service-cluster-ip-range="${API%.1}.0/24" --allow-privileged \
        --kubelet-preferred-address-types=InternalIP
    within 180 kubectl get --raw /readyz
    program=(--kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0)
    daemon controllers kube-controller-manager "${program[@]}" --root-ca-file=authority
    daemon scheduler kube-scheduler "${program[@]}"
    daemon dns coredns -conf "$LAB/settings/Corefile"
}

start_node() { # name, number
    mkdir -p "nodes/$1" "/sys/fs/cgroup/nodes/$1"
    (
        echo 0 >"/sys/fs/cgroup/nodes/$1/cgroup.procs"
        daemon "$1" unshare --mount --net --pid --uts --ipc --cgroup --fork --kill-child "$LAB/node.sh" "$1" "$2"
    )
    within 60 test -e "nodes/$1/entered"
    ip link add "to-$1" type veth peer name eth0 netns "$(first_process "$1")"
    ip link set "to-$1" master nodes up
    ip route add "$PODS.$2.0/24" via "$NODES.1$2"
}

make_network
check_walls
start_node docker 4
start_control_plane
for number in 1 2 3; do start_node "n$number" "$number"; done
within 180 kubectl wait --for=condition=Ready node/n{1,2,3}
kubectl apply --filename "$LAB/settings/cluster.yaml" >/dev/null
