#!/bin/sh
# A user who is not root mounts and unmounts. Runs as root in namespaces of its own for mounts and processes.
# Arguments: the user's folder, which has eggsctl, and the address of a cluster that lets the user in.
set -eu
home=$1 shuckle=$2
id=$(stat -c %u "$home")
cd "$home"

# fusermount3 wants users to have a name, and the right to open /dev/fuse, which udev gives to all.
mkdir private m
chown "$id:$id" m
mount -t tmpfs private private
mknod private/fuse c 10 229
chmod 666 private/fuse
mount --bind private/fuse /dev/fuse
{
    cat /etc/passwd
    echo "tester:x:$id:$id::$home:/bin/sh"
} >private/passwd
mount --bind private/passwd /etc/passwd

user() {
    env -i PATH="$PATH" HOME="$home" EGGS_SHUCKLE="$shuckle" \
        setpriv --reuid "$id" --regid "$id" --clear-groups "$@"
}

user ./eggsctl mount m
user sh -c 'echo mine >m/f && cat m/f'
# Also who has other variables knows that it lives.
if said=$(user env XDG_RUNTIME_DIR="$home" XDG_STATE_HOME="$home/state" ./eggsctl mount m 2>&1); then
    echo "mounted twice" >&2
    exit 1
fi
case $said in
*'has mounted something there'*) ;;
*)
    echo "$said" >&2
    exit 1
    ;;
esac
user ./eggsctl umount m
[ "$(user ./eggsctl cat /f)" = mine ]
[ -z "$(ls m)" ]
