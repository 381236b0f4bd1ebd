# shellcheck shell=bash
# Three hosts become five, and no other pod restarts.
begin
(($(host_count) == 3)) || fail "there are five hosts already: run fewer-hosts"
start_load
watch_hosts
before=$(lives "$HOSTS" && lives "$MOUNTS")

make_volumes 3
make_volumes 4
upgrade --set hosts.count=5
settle
at_most_down 0
if grep -vxF "$(lives "$HOSTS" && lives "$MOUNTS")" <<<"$before"; then fail "these pods have restarted"; fi
end_load
