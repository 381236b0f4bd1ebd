#!/bin/sh
# rustdoc writes JSON only with this variable. If cargo saw it, build scripts would run again, and all crates would be rebuilt.
RUSTC_BOOTSTRAP=1 exec rustdoc "$@"
