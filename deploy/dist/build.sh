#!/usr/bin/env bash
# Makes what people download, and SHA256SUMS for it. `cargo xtask dist` runs this.
set -euo pipefail
umask 022

usage() {
    cat <<END
usage: cargo xtask dist [--programs DIR] [--base ROOT] [--out DIR] [--only PART,…] [--machine NAME]
  --programs DIR  take programs that are built already [default: build them]
  --base ROOT     the image's root file system, as a directory or a plain tar [default: made by mmdebstrap]
  --out DIR       [default: dist in cargo's target directory]
  --only PART,…   some of tarball, deb, image and chart
  --machine NAME  aarch64 or x86_64. For another machine than this one, it makes the tarball, with Rust's library and gcc for that
END
}

fail() {
    echo "dist: $1" >&2
    exit "${2:-1}"
}

programs='' base='' out='' parts=() machine=$(uname -m)
while (($#)); do
    case $1:$# in
    -h:* | --help:*) usage && exit ;;
    --*:1) fail "$(usage)" 2 ;;
    --programs:*) programs=$(realpath -e "$2") ;;
    --base:*) base=$(realpath -e "$2") ;;
    --out:*) out=$(realpath -m "$2") ;;
    --machine:*) machine=${2/arm64/aarch64} ;;
    --only:*) IFS=, read -ra parts <<<"$2" ;;
    *) fail "$(usage)" 2 ;;
    esac
    shift 2
done
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

all=(eggsctl eggs-{shuckle,shard,crossdir,blockd,janitor,host,s3,csi})
version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"$/\1/p' Cargo.toml)
triple=''
if [[ $machine != "$(uname -m)" ]]; then
    [[ ${parts[*]:-tarball} == tarball ]] || fail "only the tarball can be made for another machine" 2
    command -v "$machine-linux-gnu-gcc" >/dev/null || fail "$machine needs $machine-linux-gnu-gcc"
    triple=$machine-unknown-linux-gnu parts=(tarball)
    export "CARGO_TARGET_${machine^^}_UNKNOWN_LINUX_GNU_LINKER=$machine-linux-gnu-gcc"
fi
((${#parts[@]})) || parts=(tarball deb image chart)
# With the time of the commit, the same programs give the same archives.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH

# A missing tool is named before the long build.
for part in "${parts[@]}"; do
    case $part in
    tarball | chart) ;;
    deb) cargo deb --version >/dev/null 2>&1 || fail "the package needs cargo-deb: cargo install --locked cargo-deb" ;;
    image) [[ $base ]] || command -v mmdebstrap >/dev/null || fail "the image needs mmdebstrap, or --base" ;;
    *) fail "$part: tarball, deb, image or chart is expected" 2 ;;
    esac
done

target() { cargo metadata --locked --no-deps --format-version 1 | sed 's/.*"target_directory":"\([^"]*\)".*/\1/'; }

if [[ ${parts[*]} != chart ]]; then
    if [[ ! $programs ]]; then
        cargo build --release --locked --workspace "${all[@]/#/--bin=}" ${triple:+"--target=$triple"}
        programs=$(target)/${triple:+$triple/}release
    fi
    built=$version
    [[ $triple ]] || built=$("$programs/eggsctl" --version | cut -d ' ' -f 2)
    [[ $built == "$version" ]] || fail "$programs has version $built, and this checkout $version"
fi
out=${out:-$(target)/dist}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$out" "$work/made"

# Packs a directory of $work, with the files that its links lead to.
pack() { # directory, name of the archive
    tar -C "$work" --dereference --hard-dereference --numeric-owner --owner=0 --group=0 --mode=u+w,go-w,a+rX --sort=name \
        --mtime="@$SOURCE_DATE_EPOCH" -c "$1" | gzip --no-name >"$work/made/$2"
}

make_tarball() {
    local top=eggsfs-$version
    install -D -m 755 -t "$work/$top/bin" "${all[@]/#/$programs/}"
    cp -r --parents README.md CHANGELOG.md LICENSE docs gateways/dashboard/openapi.yaml deploy/{systemd,settings,nfs,samba,alerts.yml} \
        deploy/monitoring/{prometheus.yml,grafana.json} deploy/container/*.yaml deploy/kubernetes/{manifests,chart/values.yaml} \
        "$work/$top"
    deploy/dist/licences.sh >"$work/$top/LICENSE.libraries"
    pack "$top" "$top-linux-$machine.tar.gz"
}

# cargo-deb takes the programs from a target directory, so it gets one of its own.
make_deb() {
    install -D -m 755 -t "$work/target/release" "${all[@]/#/$programs/}"
    CARGO_TARGET_DIR=$work/target deploy/debian/build.sh --no-build >/dev/null
    mv "$work"/target/debian/*.deb "$work/made/"
}

make_image() {
    deploy/dist/image.sh "$programs" "$work/image.tar" "$base"
    gzip --no-name <"$work/image.tar" >"$work/made/eggsfs-$version-image-$machine.tar.gz"
}

make_chart() {
    grep -qE "^version: \"?$version\"?$" deploy/kubernetes/chart/Chart.yaml || fail "the chart's version is not $version"
    ln -s "$PWD/deploy/kubernetes/chart" "$work/eggsfs"
    pack eggsfs "eggsfs-$version.tgz"
}

for part in "${parts[@]}"; do
    echo "==> $part" >&2
    case $part in
    tarball) make_tarball ;;
    deb) make_deb ;;
    image) make_image ;;
    chart) make_chart ;;
    esac
done
(cd "$work/made" && sha256sum -- *) >"$work/SHA256SUMS"
mv "$work"/made/* "$work/SHA256SUMS" "$out/"
echo "$out:"
cat "$out/SHA256SUMS"
