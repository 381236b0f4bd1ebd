# shellcheck shell=bash
# A rollout stops no host while another cannot start, and goes on when that one is back.
begin
start_load
watch_hosts

kubectl cordon n1 >/dev/null
kubectl delete pod eggsfs-0 >/dev/null
others=$(lives "$HOSTS" | grep -v '^eggsfs-0 ')
kubectl rollout restart statefulset/eggsfs >/dev/null
sleep 45
[[ $(lives "$HOSTS" | grep -v '^eggsfs-0 ') == "$others" ]] || fail "a second host was stopped"
say "the supervisor says: $(kubectl logs deployment/eggsfs-supervisor --tail 1)"

kubectl uncordon n1 >/dev/null
settle
at_most_down 1
end_load
