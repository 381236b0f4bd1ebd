#!/bin/sh
# Two clients need one Python environment, and each makes it if it is missing: first without a lock, then with one.
set -u
a=$CHAOS_MOUNT_1 b=$CHAOS_MOUNT_2

if ! python3 -c 'import venv' 2>/dev/null || ! command -v flock >/dev/null; then
    echo 'This demo needs python3 with its module venv, and flock.' >&2
    exit 2
fi

# Both take the name of a client, and its path of the project.
unlocked() {
    if [ -e "$2/env/ready" ]; then
        echo "  $1: finds the environment"
    else
        echo "  $1: finds no environment, and makes it"
        said=$(python3 -m venv --without-pip "$2/env" 2>&1) || {
            echo "  $1: $said"
            return 1
        }
        touch "$2/env/ready"
    fi
    "$2/env/bin/python" -c 'import sys; assert sys.prefix != sys.base_prefix' && echo "  $1: runs Python in it"
}

locked() (
    exec 9>>"$2/lock"
    flock 9
    # A lock refreshes only its own file. Opening the directory makes NFS forget which names were missing.
    ls "$2" >/dev/null
    unlocked "$@"
)

# Runs a function in both clients at once. Each has looked for the environment a moment before, as a launcher does.
both() {
    mkdir "$a/$1"
    [ ! -e "$a/$1/env" ] && [ ! -e "$b/$1/env" ] || return 1
    "$1" a "$a/$1" &
    first=$!
    "$1" b "$b/$1"
    second=$?
    wait "$first" && [ "$second" = 0 ]
}

echo 'Without a lock:'
if both unlocked; then
    echo 'This time it held.'
else
    echo 'It broke: a client had cached that env is missing, and the server knew better.'
fi
echo
echo 'Under a lock, with a fresh look at the directory:'
both locked && echo 'It held.'
