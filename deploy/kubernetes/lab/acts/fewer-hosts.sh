# shellcheck shell=bash
# Every way from five hosts to three is refused until two are drained.
begin
if (($(host_count) == 3)); then
    make_volumes 3
    make_volumes 4
    upgrade --set hosts.count=5
    settle
fi
start_load
watch_hosts
before=$(lives "$HOSTS")
revision=$(helm history eggsfs --output json | jq '.[-1].revision')

refused 'guard' upgrade --set hosts.count=3
kubectl logs job/eggsfs-guard >"$LOGS/guard"
grep -q 'host drain eggsfs-4' "$LOGS/guard" || fail "the guard does not name the next step"
refused 'drain' upgrade --set hosts.count=3 --no-hooks
refused 'drain' kubectl scale statefulset eggsfs --replicas 3
refused 'guard' helm rollback eggsfs $((revision - 1))
helm rollback eggsfs "$revision" >/dev/null
[[ $(lives "$HOSTS") == "$before" ]] || fail "a host was stopped"

for host in eggsfs-{3,4}; do ctl host drain "$host" --disks --no-wait >/dev/null; done
for host in eggsfs-{3,4}; do ctl host drain "$host" --disks --timeout 15m >/dev/null; done
say "both hosts are drained"
upgrade --set hosts.count=3
within 180 is_rolled_out
for host in 3 4; do
    within 60 ctl disk forget --host eggsfs-$host
    delete_volumes $host
done
settle
at_most_down 0
end_load
