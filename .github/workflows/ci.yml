# Runs .ci/run and `cargo xtask dist` on GitHub's runners. docs/internals/hacking.md, "Hosted CI", says why both use a container.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Programs that are built on Debian 12 run there and on every later release.
  IMAGE: rust:1.100-bookworm

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - name: Check the kernel
        run: |
          if ! { echo 6.16; uname -r; } | sort --version-sort --check=quiet; then
            echo "::error::A test of mounts needs Linux 6.16, and this runner has $(uname -r)."
            exit 1
          fi
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # One slice of the tests builds the last release.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
          init-shell: none
      - name: Make room, and allow what the tests use
        run: |
          sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift /opt/hostedtoolcache/CodeQL
          sudo install -d /mnt/build
          sudo install -d -m 1777 /mnt/tmp
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          df -h /mnt
      # /dev is shared so that new loop devices appear. /tmp is a volume because the tests mount overlays there, which Docker's own
      # overlay cannot carry. The checkout is copied because root must own it. Debian 12 has Node.js 18, and the dashboard needs 26.
      - name: Run .ci/run
        run: |
          docker run --rm --init --privileged --cgroupns=host \
            --volume /dev:/dev --volume /mnt/tmp:/tmp --volume /mnt/build:/build --volume "$PWD:/source:ro" \
            --volume "$RUNNER_TEMP/bin/micromamba:/usr/local/bin/micromamba:ro" \
            --env CARGO_TARGET_DIR=/build/target "$IMAGE" bash -euc '
              rustup component add clippy rustfmt
              micromamba create --quiet --yes --prefix /build/node --channel conda-forge nodejs=26
              ln -s /build/node/bin/{node,npm,npx} /usr/local/bin/
              cp -r /source /build/eggsfs
              /build/eggsfs/.ci/run'
      - uses: actions/upload-artifact@v4
        with:
          name: book
          path: /mnt/build/target/book
          if-no-files-found: error

  dist:
    needs: test
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # mmdebstrap mounts /proc and /sys in the image's root, which needs --privileged.
      - name: Run cargo xtask dist
        run: |
          docker run --rm --init --privileged --volume "$PWD:/source:ro" --volume "$RUNNER_TEMP/dist:/dist" "$IMAGE" bash -euc '
            apt-get update -q
            apt-get install -qy --no-install-recommends mmdebstrap
            cargo install --locked cargo-deb
            cp -r /source /eggsfs
            cd /eggsfs
            cargo xtask dist --out /dist'
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: ${{ runner.temp }}/dist
          if-no-files-found: error
