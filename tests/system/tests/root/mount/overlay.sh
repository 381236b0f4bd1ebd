#!/bin/bash
# Makes the same changes in two overlays, whose upper layers are in the mount `one` and on a disk. Then they must be equal, also when the
# mount `other` provides the layer.
set -Eeuo pipefail
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
trap 'umount -q merged expected' EXIT

overlay() {
    mkdir -p "$1"/{upper,work} "$2"
    mount -t overlay -o "lowerdir=lower,upperdir=$1/upper,workdir=$1/work,redirect_dir=on" overlay "$2"
}

change() (
    cd "$1"
    echo more >> appended
    echo new > emptied
    echo x | dd of=large bs=1 seek=70000 conv=notrunc status=none
    chmod 640 private
    setfattr -n user.note -v 1 noted
    chown -h 1001 link pipe
    ln linked second
    echo as git does > temporary
    ln temporary committed
    rm temporary
    rm removed reborn
    echo again > reborn
    mv renamed moved/
    mv winner loser
    mv over-whiteout removed
    sed -i s/e/E/ edited
    rm -r gone opaque
    mkdir opaque new
    touch opaque/only shared/inherits
    mv moved elsewhere
    rm -r replaced/*
    mv -T new replaced
    # The file stays open for longer than a mount believes names.
    { echo first; sleep 1.2; cat appended; } > log
    echo last >> log
    sync log .
)

describe() (
    cd "$1"
    find . -printf '%p %y %m %U %G %l\n' | sort
    find . -type f -print0 | sort -z | xargs -0 cksum
    find . -print0 | sort -z | xargs -0 getfattr -h -d -m -
)

mkdir -p lower/{gone,opaque,moved,replaced,shared}/below
for name in appended emptied private noted linked removed reborn renamed winner loser over-whiteout edited {gone,opaque,moved}/below/f; do
    echo "$name" > "lower/$name"
done
seq 100000 > lower/large
ln -s appended lower/link
mkfifo lower/pipe
setfacl -m u:1003:rw lower/private
setfacl -dm u:1003:rw lower/shared

overlay disk expected
change expected
describe expected > expected.txt
overlay one merged
change merged
describe merged | diff expected.txt - >&2
# A killed program does not destroy the contents that it was replacing.
echo old > merged/rewritten
{ bash -c 'exec > merged/rewritten; printf half; kill -9 $$' || true; } 2> /dev/null
test "$(cat other/upper/rewritten)" = old
rm merged/rewritten
umount merged
overlay other merged
describe merged | diff expected.txt - >&2
# overlayfs checks all hard links by the name that it looked up first. This is the remedy of docs/reference/known-issues.md.
rm merged/linked
mount -o remount merged
rm -r merged/*
test -z "$(ls -A merged)"
