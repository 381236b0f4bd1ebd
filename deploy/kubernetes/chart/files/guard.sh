# shellcheck shell=bash disable=SC2154 # api.sh sets the variables.
# Runs before an upgrade or a rollback to COUNT hosts, and fails if that would remove a host that has data, or a bucket that BUCKETS lacks.

if ! set=$(api GET "$hosts" 2>&1); then
    # The StatefulSet was deleted so that its claims can change. The chart has looked at the claims instead.
    [[ $set != *'error: 404'* ]] || exit 0
    echo "$set" >&2
    exit 1
fi

while read -r disk; do
    [[ " ${BUCKETS:-} " != *" $disk "* ]] || continue
    echo "Refused: the hosts would stop serving ${disk%:CLOUD}. Drain it, and upgrade with cloud.drainedBucket first." >&2
    exit 1
done < <(sed -n 's/^ *"\(--disk=\)\?\([^" ]*:CLOUD\)",\?$/\2/p' <<<"$set")

leaving=()
present=$(field "$set" spec replicas)
[[ $present ]] || { echo "the API does not say how many hosts $NAME has" >&2 && exit 1; }
for ((number = COUNT; number < present; number++)); do leaving+=("$NAME-$number"); done

permit=null
if ((${#leaving[@]})); then
    if ! eggsctl host may-remove "${leaving[@]}"; then
        echo "Refused: hosts.count=$COUNT would remove ${leaving[*]}, and files would go with them. Drain them, and try again:" >&2
        for host in "${leaving[@]}"; do
            echo "  kubectl -n $NAMESPACE exec $NAME-0 -c host -- eggsctl host drain $host --disks --no-wait" >&2
        done
        echo "Without --no-wait, the command waits until the host is drained." >&2
        echo "If this was a rollback, Helm now refuses upgrades. To end that, roll back to the revision that helm history calls deployed." >&2
        exit 1
    fi
    # The admission policy asks for this. The generation makes it void after any change of the StatefulSet.
    permit=\"$(field "$set" metadata generation):$COUNT\"
fi

# Kubernetes gave the StatefulSet of 0.3.0 the field rollingUpdate, which OnDelete forbids and Helm 4 cannot remove.
api PATCH "$hosts" "{\"metadata\": {\"annotations\": {\"eggsfs/may-shrink\": $permit}},
    \"spec\": {\"updateStrategy\": {\"type\": \"OnDelete\", \"rollingUpdate\": null}}}" >/dev/null
