# shellcheck shell=bash
# A restart of the plugin disturbs nothing. A restart of the mounter fails only files that are open, and loses nothing that was synced.
begin
volume=restarts-$EPOCHSECONDS
make_volume "$volume" --size 1G
start_load_on "$volume"

restart_both_ways() { # component, its container
    replace_pods "app.kubernetes.io/component=$1" n1 n2
    load_goes_on
    for node in n1 n2; do kill_container $node "$2"; done
    sleep 5
    settle
    load_goes_on
    say "$1 was replaced, and then killed"
}

restart_both_ways csi-node node
judge_answers
restart_both_ways csi-mounter mounter
end_load 'Input/output error|connection abort'
delete_volume "$volume"
