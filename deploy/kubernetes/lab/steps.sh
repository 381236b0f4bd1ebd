# shellcheck shell=bash
# What all scripts within the lab use: waiting, failing, and running a command on a node.
# shellcheck source=names.sh
. "$(dirname "${BASH_SOURCE[0]}")/names.sh"

say() { echo "    $(date +%T) $*"; }

fail() {
    say "FAILED: $*" >&2
    exit 1
}

# Repeats a command until it succeeds.
within() { # seconds, command
    local deadline=$((SECONDS + $1)) said
    until said=$("${@:2}" 2>&1); do
        ((SECONDS < deadline)) || fail "not within $1 s: ${*:2}: $said"
        sleep 1
    done
}

# Runs a command that must fail, and say something that matches the pattern.
refused() { # pattern, command
    local said
    if said=$("${@:2}" 2>&1); then fail "not refused: ${*:2}: $said"; fi
    grep -Eq -- "$1" <<<"$said" || fail "refused without '$1': ${*:2}: $said"
    say "refused: $(grep -E -- "$1" <<<"$said" | tail -n 1 | cut -c-200)"
}

first_process() { # node
    local pid
    while read -r pid; do
        if grep -qs '^NSpid:.*[[:space:]]1$' "/proc/$pid/status"; then echo "$pid" && return; fi
    done <"/sys/fs/cgroup/nodes/$1/init/cgroup.procs"
    return 1
}

# The time-out is for commands that touch a mount.
on() { # node, command
    (
        echo 0 >"/sys/fs/cgroup/nodes/$1/init/cgroup.procs"
        exec timeout --foreground --kill-after 5 600 nsenter --target "$(first_process "$1")" --all "${@:2}"
    )
}

# Kills all processes of a container at once, as the kernel does when memory runs out.
kill_container() { # node, name of the container
    local id
    for id in $(on "$1" ctr --namespace k8s.io containers list --quiet "labels.\"io.kubernetes.container.name\"==$2"); do
        on "$1" ctr --namespace k8s.io tasks kill --all --signal KILL "$id" 2>/dev/null && return
    done
    fail "$1 runs no container $2"
}
