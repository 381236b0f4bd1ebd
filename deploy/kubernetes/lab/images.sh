#!/usr/bin/env bash
# Within the lab: builds eggsfs:TAG from each /lab/run/images/TAG whose programs have changed, and gives it to the nodes.
set -euo pipefail
# shellcheck source=steps.sh
. "$(dirname "${BASH_SOURCE[0]}")/steps.sh"
cd /lab/run/images

give_to_nodes() { # images
    local node
    on docker docker save "$@" >images.tar
    for node in n1 n2 n3; do on $node ctr --namespace k8s.io images import - <images.tar; done
    rm images.tar
}

build_base() {
    # Without sources, the Dockerfile's apt-get needs no network and finds its packages installed.
    tar --directory /lab/cache/base --exclude ./etc/apt/sources.list --create . | on docker docker import - debian:bookworm-slim
    printf 'FROM debian:bookworm-slim\nENTRYPOINT ["sleep", "infinity"]\n' | on docker docker build --tag localhost/pause:1 -
    give_to_nodes localhost/pause:1
}

build() { # tag
    local sums
    sums=$(cksum "$1"/programs/* /lab/deploy/container/Dockerfile)
    [[ -f $1.built && $(<"$1.built") == "$sums" ]] && return
    # The programs take the place of the Dockerfile's first stage.
    on docker docker build --build-context "build=$PWD/$1" --file /lab/deploy/container/Dockerfile --tag "eggsfs:$1" /lab/deploy/container
    give_to_nodes "eggsfs:$1"
    echo "$sums" >"$1.built"
}

within 60 on docker docker info
on docker docker image inspect localhost/pause:1 &>/dev/null || build_base
for tag in */; do build "${tag%/}"; done
