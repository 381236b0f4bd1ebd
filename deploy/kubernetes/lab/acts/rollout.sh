# shellcheck shell=bash
# `kubectl rollout restart` restarts every host, one at a time.
begin
start_load
watch_hosts
before=$(lives "$HOSTS")

kubectl rollout restart statefulset/eggsfs >/dev/null
settle
at_most_down 1
if lives "$HOSTS" | grep -xF "$before"; then fail "these hosts have not restarted"; fi
end_load
