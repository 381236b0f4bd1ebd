#!/bin/sh
# A user who is not root mounts in a user namespace, without fusermount3. Runs as root in namespaces of its own for mounts and processes.
# Arguments: the user's folder, which has eggsctl, and the address of a cluster that lets the user in.
set -eu
home=$1 shuckle=$2
id=$(stat -c %u "$home")
cd "$home"

# udev gives all users the right to open /dev/fuse.
mkdir private m
chown "$id:$id" m
mount -t tmpfs private private
mknod private/fuse c 10 229
chmod 666 private/fuse
mount --bind private/fuse /dev/fuse

user() {
    env -i PATH="$PATH" HOME="$home" EGGS_SHUCKLE="$shuckle" \
        setpriv --reuid "$id" --regid "$id" --clear-groups "$@"
}

# The namespace does not have the id of its owner.
user ./eggsctl mkdir /d
user unshare -Urm sh -eu <<'END'
./eggsctl mount m
cd m/d
echo one >f
process=$("$HOME/eggsctl" mounts --here | awk -v m="$HOME/m" '$2 == m { print $6 }')
kill -9 "$process"
while kill -0 "$process" 2>/dev/null; do sleep 0.01; done
echo two >>f
cd "$HOME"
./eggsctl umount m
[ "$(./eggsctl cat /d/f | tr '\n' ' ')" = 'one two ' ]
[ -z "$(ls m)" ]
END
