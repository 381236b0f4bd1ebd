# shellcheck shell=bash
# A new install finds the files in the claims that were kept. Without the claims it makes a new cluster, whose mounts start.
begin
start_load
end_load

helm uninstall eggsfs --cascade foreground --wait --timeout 5m >/dev/null
refused 'not connected' on n1 ls /mnt/eggsfs/files
refused 'not connected' on n1 touch /mnt/eggsfs/files/below
install_release "$CHART"
check_all_files

uninstall_with_volumes
install_release "$CHART"
start_load
end_load
