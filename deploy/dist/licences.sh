#!/usr/bin/env bash
# Licences of the libraries in the programs ask that their text comes along. Prints every text once, below the libraries that have it.
set -euo pipefail

platform=$(rustc -vV | sed -n 's/^host: //p')
cargo metadata --locked --format-version 1 --filter-platform "$platform" |
    grep -o '"manifest_path":"[^"]*/registry/src/[^"]*"' | cut -d '"' -f 4 |
    while read -r manifest; do
        find "${manifest%/*}" -type f -iregex '.*/\(licen[cs]e\|copying\|copyright\|notice\|unlicense\)[^/]*' -exec sha256sum {} +
    done | sort | {
    last='' text=/dev/null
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
