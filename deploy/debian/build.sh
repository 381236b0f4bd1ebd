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
    cargo build --release --locked -p eggsctl -p eggs-shuckle -p eggs-shard -p eggs-crossdir -p eggs-blockd -p eggs-janitor \
        -p eggs-embedded -p eggs-s3
fi

# The manual page of a service is its --help, in which the text of an option is indented by ten blanks.
manual() { # program, what it is
    printf '.TH %s 1\n.na\n.nh\n.SH NAME\n%s \\- %s\n.SH DESCRIPTION\n' "${1^^}" "$1" "$2"
    env -i "$target/release/$1" --help | sed -E 's/\\/\\e/g; s/-/\\-/g; s/^ *$/.PP/; /^\.PP$/b
        s/^ {10}(.*)/.RS\n\\\&\1\n.RE/; /^\.RS/b
        s/^ *(.*)/\\\&\1\n.br/'
    printf '.SH SEE ALSO\n.BR eggsctl (1)\n'
}

target=$(cargo metadata --locked --no-deps --format-version 1 | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')
made=$target/release/package
rm -rf "$made"
mkdir -p "$made"/{bin,man8,sbin}
"$target/release/eggsctl" man "$made/man"
manual eggs-shuckle 'registry of an EggsFS cluster' >"$made/man/eggs-shuckle.1"
manual eggs-shard 'EggsFS service for names and files' >"$made/man/eggs-shard.1"
manual eggs-crossdir 'EggsFS service for directory operations' >"$made/man/eggs-crossdir.1"
manual eggs-blockd 'EggsFS service for disks' >"$made/man/eggs-blockd.1"
manual eggs-janitor 'EggsFS service for repair and checks' >"$made/man/eggs-janitor.1"
manual eggs-host 'all services of an EggsFS host in one process' >"$made/man/eggs-host.1"
manual eggs-s3 'S3 gateway of an EggsFS cluster' >"$made/man/eggs-s3.1"
# mount(8) looks for the type in /etc/fstab. For a remount, it looks for that in the table of mounts, and so does umount(8).
# Earlier packages made the same links in postinst. No package owns those, so dpkg replaces them.
for helper in mount.eggsfs mount.fuse.eggsfs umount.fuse.eggsfs; do
    ln -s ../bin/eggsctl "$made/sbin/$helper"
    cp deploy/debian/mount.eggsfs.8 "$made/man8/$helper.8"
done
# cargo-deb looks at what the links lead to.
ln -s ../../eggsctl "$made/bin/eggsctl"
gzip --best --no-name "$made"/man/* "$made"/man8/*
"$target/release/eggsctl" completions bash >"$made/eggsctl.bash"
"$target/release/eggsctl" completions zsh >"$made/_eggsctl"
"$target/release/eggsctl" completions fish >"$made/eggsctl.fish"
deploy/dist/licences.sh | gzip --best --no-name >"$made/libraries.gz"

# For dpkg, 0.5.0~dev comes before 0.5.0, and 0.5.0-dev after it.
version=$("$target/release/eggsctl" --version | cut -d ' ' -f 2 | tr - '~')
gzip --best --no-name <CHANGELOG.md >"$made/changelog.gz"
gzip --best --no-name >"$made/changelog.Debian.gz" <<END
eggsfs ($version-1) unstable; urgency=medium

  * EggsFS $version. Its changes are in changelog.gz.

 -- $(sed -n 's/^maintainer = "\(.*\)"$/\1/p' client/eggsctl/Cargo.toml)  $(date -R -d "@${SOURCE_DATE_EPOCH:-$(date +%s)}")
END
cargo deb --locked --no-build --package eggsctl --deb-version "$version-1"
