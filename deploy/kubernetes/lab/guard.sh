#!/usr/bin/env bash
# Starts the lab's namespaces, and tears them down when the file `owner` no longer says "kept" or names a living process.
# It runs in a session of its own, so that it does this also after the command was killed. It holds the lab's lock until then.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
lab=$1
# shellcheck source=machine.sh
. "$here/machine.sh"

is_wanted() {
    local owner
    owner=$(cat "$lab/owner" 2>/dev/null) || return
    # A killed process stays as a zombie until its parent waits for it.
    [[ $owner == kept ]] || grep -qs "^State:.[^ZX]" "/proc/$owner/status"
}

main() {
    local cgroup first
    cgroup=$(cgroup_of "$lab")
    trap 'tear_down "$lab"' EXIT
    echo "$cgroup" >"$lab/cgroup"
    mkdir "$cgroup"
    (
        echo 0 >"$cgroup/cgroup.procs"
        exec env -i "PATH=/usr/sbin:/usr/bin:/sbin:/bin" setpriv --pdeathsig KILL \
            unshare --mount --net --pid --uts --ipc --cgroup --fork --kill-child "$here/first.sh" "$lab" 9>&-
    ) &
    first=$!
    echo "$first" >"$lab/run/unshare.pid"
    while is_wanted && kill -0 "$first" 2>/dev/null; do sleep 0.5; done
    exit
}
main
