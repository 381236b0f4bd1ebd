# shellcheck shell=bash
# While all hosts are down, a new pod waits and old pods can be deleted.
begin
volume=outage-$EPOCHSECONDS
make_volume "$volume" --size 1G
start_load_on "$volume"
judge_answers

kubectl cordon n1 n2 n3 >/dev/null
kubectl delete pods --selector "$HOSTS" >/dev/null
start_user "$volume"
began=$SECONDS
apps delete pods writer reader --timeout 5m >/dev/null
say "the old pods were deleted in $((SECONDS - began)) s"
sleep 20
[[ $(apps get pod "$volume" --output 'jsonpath={.status.phase}') == Pending ]] || fail "a pod has started without its files"

kubectl uncordon n1 n2 n3 >/dev/null
settle
judge_volume "$volume"
remove_load
delete_volume "$volume"
