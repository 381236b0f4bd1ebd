# shellcheck shell=bash
# Restricted pods use claims: a quota and its expansion, a snapshot, clones, and a directory that was there before.
begin
source=source-$EPOCHSECONDS
make_volume "$source" --size 1G
start_load_on "$source"

small=small-$EPOCHSECONDS
make_volume "$small" --size 8M
start_user "$small"
is_running "$small"
fill() { apps exec "$small" -- dd if=/dev/urandom of=/volume/large bs=1M count=32 conv=fsync status=none; }
refused 'quota exceeded' fill
csi volume expand "volume:$small" --size 128M >/dev/null
within 60 fill
say "expanded: $(apps exec "$small" -- df -h --output=size,used /volume | xargs)"

judge_answers
csi snapshot create "$source" --of "volume:$source" >/dev/null
make_volume "$source-view" --from-snapshot "snapshot:$source" --read-only --size 1G
make_volume "$source-clone" --from-volume "volume:$source" --size 1G
for volume in "$source"-{view,clone}; do
    start_user "$volume"
    judge_volume "$volume"
done
refused 'Read-only' apps exec "$source-view" -- touch /load/new
apps exec "$source-clone" -- sh -c 'echo changed >/load/1'
say "the snapshot and the clone have all files"

cp "$LOGS/$ACT.load" "$LOGS/$ACT.at-snapshot"
end_load

ctl mkdir -p "/existing/$source"
ctl cp -rp "/volumes/$source/load" "/existing/$source/load" >/dev/null
ctl user add "$source" --role writer | kubectl create secret generic "$source" --from-file=login=/dev/stdin >/dev/null
kubectl get pv "$source" --output json | jq --arg name "$source" '.metadata = {name: "\($name)-existing"} | del(.spec.claimRef, .status)
    | .spec.csi = {driver: .spec.csi.driver, volumeHandle: "/existing/\($name)", nodeStageSecretRef: {name: $name, namespace: "eggsfs"}}' | claim
start_user "$source-existing"
judge_volume "$source-existing"
say "an existing directory is a volume"

delete_volume "$source"
cp "$LOGS/$ACT.at-snapshot" "$LOGS/$ACT.load"
make_volume "$source-restored" --from-snapshot "snapshot:$source" --size 1G
start_user "$source-restored"
judge_volume "$source-restored"
say "the snapshot was restored after its volume was deleted"

remove_load
unclaim "$source-existing"
for volume in "$small" "$source"-{view,clone,restored}; do delete_volume "$volume"; done
csi snapshot delete "snapshot:$source" >/dev/null
for node in n1 n2 n3; do within 120 on $node sh -c '! grep /var/lib/.*fuse.eggsfs /proc/self/mounts'; done
