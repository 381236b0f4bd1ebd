#!/usr/bin/env bash
# The first process of the lab's namespaces. It only makes the root, and then reaps orphans.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
# shellcheck source=root.sh
. "$here/root.sh"

enter_root "$1/run/control" "$1/cache" "$here/../.." "$1/run"
hostname lab
touch /lab/run/entered
while true; do sleep 3600 || true; done
