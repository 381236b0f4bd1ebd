#!/usr/bin/env bash
# Makes the Debian package and prints where it is. The list of what it holds is in client/eggsctl/Cargo.toml.
set -euo pipefail

case ${1:-} in
'') build=yes ;;
--no-build) build= ;;
*)
    echo "usage: build.sh [--no-build]    --no-build packs the programs that target/release has" >&2
    exit 2
    ;;
esac
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
cargo deb --version >/dev/null 2>&1 || {
    echo "build.sh: cargo-deb is missing: cargo install --locked cargo-deb" >&2
    exit 1
}
if [[ $build ]]; then
    cargo build --release --locked -p eggsctl -p eggs-shuckle -p eggs-shard -p eggs-crossdir -p eggs-blockd -p eggs-janitor
fi

# Licences of the libraries in the programs ask that their text comes along. Prints every text once, below the libraries that have it.
licences() {
    local platform
    platform=$(rustc -vV | sed -n 's/^host: //p')
    cargo metadata --locked --format-version 1 --filter-platform "$platform" |
        grep -o '"manifest_path":"[^"]*/registry/src/[^"]*"' | cut -d '"' -f 4 |
        while read -r manifest; do
            find "${manifest%/*}" -type f -iregex '.*/\(licen[cs]e\|copying\|copyright\|notice\|unlicense\)[^/]*' -exec sha256sum {} +
        done | sort | {
        local sum file last='' text=/dev/null
        while read -r sum file; do
            if [[ $sum != "$last" ]]; then
                cat "$text"
                printf '\n%s\n' ----------------------------------------
            fi
            echo "${file#*/registry/src/*/}"
            last=$sum text=$file
        done
        cat "$text"
    }
}

target=$(cargo metadata --locked --no-deps --format-version 1 | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')
made=$target/release/package
rm -rf "$made"
mkdir -p "$made"
"$target/release/eggsctl" man "$made/man"
gzip --best --no-name "$made"/man/*
"$target/release/eggsctl" completions bash >"$made/eggsctl.bash"
"$target/release/eggsctl" completions zsh >"$made/_eggsctl"
"$target/release/eggsctl" completions fish >"$made/eggsctl.fish"
licences | gzip --best --no-name >"$made/libraries.gz"

# For dpkg, 0.3.0~dev comes before 0.3.0, and 0.3.0-dev after it.
version=$("$target/release/eggsctl" --version | cut -d ' ' -f 2 | tr - '~')
cargo deb --locked --no-build --package eggsctl --deb-version "$version-1"
