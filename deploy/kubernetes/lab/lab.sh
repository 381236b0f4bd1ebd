#!/usr/bin/env bash
# `cargo xtask lab` runs this, and explains its options. This file and machine.sh, prepare.sh and guard.sh run on the machine.
#
#   guard.sh → first.sh      the lab's namespaces and root
#   up.sh → node.sh          Kubernetes, three nodes and Docker within them
#   images.sh                our image, from the Dockerfile
#   act.sh → acts/NAME.sh    one act, under the writer and the reader of load/
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
# shellcheck source=machine.sh
. "$here/machine.sh"

ACTS=(upgrade more-hosts fewer-hosts lost-volumes rollout host-down drain mount-restart csi csi-restarts csi-outage new-install compose)
PROGRAMS=(eggs-host eggs-s3 eggsctl eggs-csi)

fail() {
    echo "lab: $*" >&2
    exit 1
}

parse() {
    lab='' programs='' old_programs='' old_commit='' owner=$$ action=run_acts acts=()
    while (($#)); do
        case $1 in
        --directory) lab=$(realpath -m "$2") && shift ;;
        --programs) programs=$2 && shift ;;
        --old-programs) old_programs=$2 && shift ;;
        --old-commit) old_commit=$2 && shift ;;
        --keep) owner=kept ;;
        --down) action=down ;;
        --shell) action=shell ;;
        *)
            [[ " ${ACTS[*]} none " == *" $1 "* ]] || fail "there is no act $1, only: ${ACTS[*]}"
            acts+=("$1")
            ;;
        esac
        shift
    done
    ((${#acts[@]})) || acts=("${ACTS[@]}")
    [[ ${acts[*]} != none ]] || acts=()
    [[ $lab ]] || fail "--directory is missing"
    [[ $lab != *[,:[:space:]]* ]] || fail "overlayfs cannot use $lab: choose another --directory"
    ((EUID == 0)) || fail "only root can make the namespaces"
}

# The lab removes directories in there, so it takes none that has other contents.
claim_directory() {
    mkdir -p "$lab"
    [[ -f $lab/eggsfs-lab || -z $(ls -A "$lab") ]] || fail "$lab is not empty, and is no lab"
    touch "$lab/eggsfs-lab" "$lab/lock"
    chmod 700 "$lab"
}

is_up() { ! flock --nonblock "$lab/lock" true; }

inside() {
    local cgroup unshare first
    cgroup=$(<"$lab/cgroup")
    unshare=$(<"$lab/run/unshare.pid")
    first=$(pgrep --parent "$unshare")
    (
        echo 0 >"$cgroup/init/cgroup.procs"
        exec env -i "TERM=${TERM:-dumb}" "$(command -v nsenter)" --target "$first" --all "$@"
    )
}

# Waits in a way that lets a signal end this script at once.
step() { # script, arguments
    inside "/lab/deploy/kubernetes/lab/$1" "${@:2}" &
    wait $!
}

up() {
    "$here/prepare.sh" "$lab/cache"
    echo "==> start three nodes"
    tear_down "$lab"
    describe_machine >"$lab/machine"
    mkdir -p "$lab/run/logs"
    echo $$ >"$lab/owner"
    {
        flock --nonblock 9 || fail "another lab is starting in $lab"
        setsid --fork "$here/guard.sh" "$lab" &>"$lab/guard.log" </dev/null
    } 9<"$lab/lock"
    trap finish EXIT
    until [[ -e $lab/run/entered ]]; do
        is_up || fail "cannot make the namespaces: $(<"$lab/guard.log")"
        sleep 0.2
    done
    step up.sh
}

down() {
    rm -f "$lab/owner"
    flock --wait 120 "$lab/lock" true || fail "the lab does not end: see $lab/guard.log"
    tear_down "$lab" || fail "processes are left in $(<"$lab/cgroup")"
    [[ -f $lab/machine ]] || return 0
    describe_machine | diff "$lab/machine" - || fail "the machine has changed as shown, by the lab or by something else"
    rm "$lab/machine"
    echo "==> the lab is gone, and the machine is as before. The logs are in $lab/logs"
}

finish() {
    if grep -qsx kept "$lab/owner"; then echo "==> the lab stays up: --shell enters it, and --down ends it"; else down; fi
}

shell() {
    is_up || fail "no lab is up: start one with --keep"
    inside /bin/bash -c '. /lab/deploy/kubernetes/lab/names.sh; exec bash'
}

# Earlier versions lack some programs.
copy_programs() { # directory, tag
    local program
    [[ -x $1/eggs-host ]] || fail "$1 has no eggs-host"
    for program in "${PROGRAMS[@]}"; do
        [[ ! -e $1/$program ]] || install -D --strip "$1/$program" "$lab/run/images/$2/programs/$program"
    done
}

build_images() {
    echo "==> build the image"
    copy_programs "$programs" new
    if [[ $old_programs ]]; then
        copy_programs "$old_programs" old
        mkdir -p "$lab/run/old"
        git -C "$here/../../.." archive "${old_commit:-HEAD}" deploy | tar --extract --directory "$lab/run/old"
    fi
    step images.sh &>"$lab/run/logs/images.log" || fail "no image: $(tail "$lab/run/logs/images.log")"
}

run_acts() {
    local act began outcome outcomes=()
    [[ $programs ]] || fail "--programs is missing"
    if is_up; then
        grep -qsx kept "$lab/owner" || fail "another run uses $lab"
        trap finish EXIT
    else
        up
    fi
    echo "$owner" >"$lab/owner.new"
    mv "$lab/owner.new" "$lab/owner"
    build_images
    for act in "${acts[@]}"; do
        echo "==> $act"
        began=$SECONDS outcome=ok
        step act.sh "$act" || outcome=FAILED
        outcomes+=("$(printf '%-16s %-7s %4d s' "$act" "$outcome" $((SECONDS - began)))")
    done
    printf '%s\n' "${outcomes[@]}"
    [[ ${outcomes[*]} != *FAILED* ]]
}

parse "$@"
claim_directory
case $action in
run_acts) run_acts ;;
shell) shell ;;
down) down ;;
esac
