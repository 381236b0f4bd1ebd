#!/usr/bin/env bash
# Makes the image of deploy/container/Dockerfile without an engine or a registry, as an archive for `docker load`, `podman load` and
# `ctr import`. It has two layers: a Debian root, and the programs with their user.
set -euo pipefail
umask 022

if (($# < 2 || $# > 3)); then
    cat >&2 <<END
usage: image.sh PROGRAMS OUT.tar [BASE]
  PROGRAMS  a directory with the programs
  BASE      a root file system with the Dockerfile's packages, as a directory or a plain tar [default: made by mmdebstrap]
  IMAGE     in the environment: the name [default: localhost/eggsfs:VERSION]
END
    exit 2
fi
programs=$1 out=$2 base=${3:-}
id=10001
epoch=${SOURCE_DATE_EPOCH:-$(date +%s)}
version=$("$programs/eggsctl" --version | cut -d ' ' -f 2)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work"/{archive,root/data,root/etc/eggsfs,root/usr/bin,root/var/lib/eggsfs}

sum() { sha256sum "$1" | cut -d ' ' -f 1; }

pack() { # owner, then the arguments of tar
    tar --numeric-owner --owner="$1" --group="$1" --mtime="@$epoch" --sort=name "${@:2}"
}

for program in eggs-host eggs-s3 eggs-csi eggsctl; do
    install -m 755 "$programs/$program" "$work/root/usr/bin/"
done
for name in minio server mc; do
    install -m 755 "$(dirname "${BASH_SOURCE[0]}")/../container/minio.sh" "$work/root/usr/bin/$name"
done

if [[ -d $base ]]; then
    tar --numeric-owner --sort=name --one-file-system -C "$base" -cf "$work/base.tar" .
elif [[ $base ]]; then
    cp "$base" "$work/base.tar"
elif command -v mmdebstrap >/dev/null; then
    # The programs need the glibc that they were built with, so the release is that of this machine.
    release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    mmdebstrap --quiet --variant=apt --include=ca-certificates,curl,e2fsprogs,mount "$release" "$work/base.tar"
else
    echo "image.sh: mmdebstrap is missing: install it, or give a root file system" >&2
    exit 1
fi

add_line() { # file of the base, line
    tar --extract --to-stdout --occurrence --no-anchored --file "$work/base.tar" "$1" >"$work/root/$1"
    echo "$2" >>"$work/root/$1"
}
add_line etc/passwd "eggsfs:x:$id:$id::/var/lib/eggsfs:/usr/sbin/nologin"
add_line etc/group "eggsfs:x:$id:"
# A new volume of Docker takes its owner from the directory that it covers.
own=(data etc/eggsfs var/lib/eggsfs)
pack 0 -C "$work/root" "${own[@]/#/--exclude=}" -cf "$work/programs.tar" etc usr var
pack $id -C "$work/root" --mode=700 -rf "$work/programs.tar" "${own[@]}"

layers=()
for layer in base programs; do
    layers+=("$(sum "$work/$layer.tar")")
    mv "$work/$layer.tar" "$work/archive/${layers[-1]}.tar"
done

case $(uname -m) in
x86_64) architecture=amd64 ;;
aarch64) architecture=arm64 ;;
*) architecture=$(uname -m) ;;
esac
cat >"$work/config.json" <<END
{
  "created": "$(date -u -d "@$epoch" +%FT%TZ)",
  "architecture": "$architecture",
  "os": "linux",
  "config": {
    "User": "$id:$id",
    "ExposedPorts": { "5000/tcp": {} },
    "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "EGGS_IN_CONTAINER=1"],
    "Cmd": ["eggs-host"],
    "Labels": { "org.opencontainers.image.title": "EggsFS", "org.opencontainers.image.version": "$version" }
  },
  "rootfs": { "type": "layers", "diff_ids": ["sha256:${layers[0]}", "sha256:${layers[1]}"] }
}
END
config=$(sum "$work/config.json").json
mv "$work/config.json" "$work/archive/$config"
cat >"$work/archive/manifest.json" <<END
[{ "Config": "$config", "RepoTags": ["${IMAGE:-localhost/eggsfs:$version}"], "Layers": ["${layers[0]}.tar", "${layers[1]}.tar"] }]
END
pack 0 -C "$work/archive" -cf "$out" manifest.json "$config" "${layers[@]/%/.tar}"
