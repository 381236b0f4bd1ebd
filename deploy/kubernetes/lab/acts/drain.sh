# shellcheck shell=bash
# Each node is drained as soon as Kubernetes allows it, which is not before the last host is back.
begin
start_load
watch_hosts

# The writer and the reader stay, so that they see every moment.
drain() { kubectl drain --ignore-daemonsets --delete-emptydir-data --pod-selector '!lab' "$@"; }

drain n3 --timeout 5m &>/dev/null
refused 'disruption budget' drain n2 --timeout 12s
kubectl uncordon n2 >/dev/null
for nodes in n3:n2 n2:n1; do
    kubectl uncordon "${nodes%:*}" >/dev/null
    drain "${nodes#*:}" --timeout 10m &>/dev/null
    load_goes_on
done
kubectl uncordon n1 >/dev/null
settle
at_most_down 1
end_load
