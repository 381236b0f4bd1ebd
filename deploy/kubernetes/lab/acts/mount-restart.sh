# shellcheck shell=bash
# While a mount's pod is replaced or killed, programs get their files or an error, and never an empty directory.
begin
start_load

replace_pods "$MOUNTS" n1 n2
load_goes_on
say "both pods were replaced"
for node in n1 n2; do kill_container $node mount; done
sleep 5
settle
end_load 'not connected|connection abort|Input/output error|open log'
