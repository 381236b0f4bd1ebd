# shellcheck shell=bash
# A host comes back with empty volumes. The commands that `doctor` prints, and no others, make it ready.
begin
start_load
watch_hosts

# Without the cordon, the new pod could take the old claims before they are gone.
kubectl cordon n3 >/dev/null
delete_volumes 2
make_volumes 2
kubectl delete pod eggsfs-2 --ignore-not-found >/dev/null
kubectl uncordon n3 >/dev/null
within 120 kubectl exec eggsfs-2 --container host -- true

has_advice() {
    ctl doctor >"$LOGS/doctor" || true
    grep 'disk remove' "$LOGS/doctor"
}
within 180 has_advice
sed 's/^/        /' "$LOGS/doctor"
mapfile -t advice < <(grep -Eo 'eggsctl disk [^`]*' "$LOGS/doctor" | awk '!seen[$0]++')
for command in "${advice[@]}"; do
    say "$command"
    timeout 900 kubectl exec eggsfs-0 --container host -- sh -c "$command" >/dev/null
done
settle
at_most_down 1
end_load
