#!/usr/bin/env bash
# Downloads what the lab runs into the directory $1, unless it is there. This is the only step that uses the network.
set -euo pipefail
cache=$1
dockerfile=$(dirname "${BASH_SOURCE[0]}")/../../container/Dockerfile

# Runs a command that makes $cache/NAME, unless the same command has made it before.
cached() { # name, command
    local name=$1
    shift
    [[ -f $cache/$name.made && $(<"$cache/$name.made") == "$*" ]] && return
    command -v "$1" >/dev/null || {
        echo "lab: install $1 first" >&2
        exit 1
    }
    echo "==> fetch $name"
    rm -rf --one-file-system "${cache:?}/$name" "$cache/$name.made"
    # mmdebstrap mounts /proc and /sys in its target. In a namespace of its own, a kill leaves no mount behind.
    unshare --mount "$@" >"$cache/$name.log" 2>&1 || {
        tail -n 20 "$cache/$name.log" >&2
        exit 1
    }
    echo "$*" >"$cache/$name.made"
}

mkdir -p "$cache"
export TMPDIR=$cache MAMBA_ROOT_PREFIX=$cache/mamba CONDA_PKGS_DIRS=$cache/mamba/pkgs
debian=(mmdebstrap --variant=apt --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*')
# With this HOME, micromamba does not add its directories to the user's list of environments.
conda() { HOME=$cache/mamba cached "$1" micromamba create --yes --prefix "$cache/$1" --override-channels --channel conda-forge "${@:2}"; }

cached root "${debian[@]}" --include=docker.io,docker-cli,docker-buildx,containerd,containernetworking-plugins \
    --include=iptables,iproute2,mount,procps,curl,jq,openssl trixie "$cache/root"
# This stands in for debian:bookworm-slim. It has the packages that the Dockerfile installs, because the build has no network.
packages=$(sed -n 's/.*--no-install-recommends \(.*\) \\$/\1/p' "$dockerfile")
cached base "${debian[@]}" --include="passwd,mount,${packages// /,}" bookworm "$cache/base"
conda kubernetes etcd kubernetes-{server,node,client}=1.34 kubernetes-helm docker-compose
conda dns coredns
rm -rf "$cache/mamba"
