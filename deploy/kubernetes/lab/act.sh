#!/usr/bin/env bash
# Within the lab: runs the act $1 on a healthy release, which it installs if there is none, and then checks all files so far.
set -Eeuo pipefail
shopt -s inherit_errexit
ACT=$1
# shellcheck source=steps.sh
. "$(dirname "${BASH_SOURCE[0]}")/steps.sh"
# shellcheck source=release.sh
. "$LAB/release.sh"
# shellcheck source=load/run.sh
. "$LAB/load/run.sh"
# shellcheck source=volumes.sh
. "$LAB/volumes.sh"

# Acts call this first, unless they bring their own cluster.
begin() {
    remove_load
    if helm status eggsfs &>/dev/null; then settle; else install_release "$CHART"; fi
}

keep_evidence() {
    local pod
    kubectl get pods,pvc --all-namespaces --output wide
    kubectl get events --all-namespaces --sort-by .lastTimestamp | tail -n 60
    for pod in $(kubectl get pods --output name); do kubectl logs "$pod" --all-containers --prefix --tail 100; done
    load_output writer | tail
    load_output reader | tail
}

# The next act should find what it can use, also after a failure.
clean_up() {
    local status=$?
    trap - ERR
    set +eu
    jobs -p | xargs --no-run-if-empty kill 2>/dev/null
    ((status == 0)) || keep_evidence &>"$LOGS/$ACT.evidence"
    kubectl uncordon n1 n2 n3 >/dev/null
    remove_load
    rm -rf /lab/run/copy
    exit "$status"
}

trap clean_up EXIT
trap '((BASH_SUBSHELL)) || say "FAILED: ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR
# shellcheck source=/dev/null
. "$LAB/acts/$ACT.sh"
check_all_files
