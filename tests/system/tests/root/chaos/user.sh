#!/bin/sh
# A user who is not root mounts, hunts and sweeps. Runs as root in namespaces of its own for mounts and processes.
# Its argument is the user's folder, which has eggsctl.
set -eu
home=$1
id=$(stat -c %u "$home")
cd "$home"

# fusermount3 wants users to have a name, and the right to open /dev/fuse, which udev gives to all.
mkdir private
mount -t tmpfs private private
mknod -m 666 private/fuse c 10 229
mount --bind private/fuse /dev/fuse
{
    cat /etc/passwd
    echo "tester:x:$id:$id::$home:/bin/sh"
} >private/passwd
mount --bind private/passwd /etc/passwd
# Without user_allow_other, fusermount3 refuses --allow-other.
: >private/fuse.conf
[ ! -e /etc/fuse.conf ] || mount --bind private/fuse.conf /etc/fuse.conf

exec env -i PATH="$PATH" TMPDIR="$home" LOG_DIR=logs setpriv --reuid "$id" --regid "$id" --clear-groups sh -eu <<'USER'
mkdir -p backing m/a m/b m/c
./eggsctl chaos mount backing m/a --background --rename-delay 1h
server=$(./eggsctl chaos mount backing m/b --background | sed -n 's/.*by process //p')
(umask 777 && echo mine >m/a/f)
[ ! -e m/b/f ]
./eggsctl chaos settle
[ -e m/b/f ]
[ ! -r m/b/f ]
chmod 200 m/a/f
echo again >m/a/f

# A mount that fails leaves the knobs of its client and the file of its trace as they are.
echo kept >trace
./eggsctl chaos mount backing m/c --background --client-id client --drop-prob 1 --trace trace --allow-other 2>&1 | grep -q allow_other
echo again >m/a/f
[ "$(cat trace)" = kept ]

kill -KILL "$server"
./eggsctl chaos umount --mount-base m
[ -z "$(find m -mindepth 2)" ]

# What the command leaves is removed also if it cannot be changed.
./eggsctl chaos run --clients 1 --each --seeds 1 -- sh -c 'mkdir -p d/e && chmod 500 d' 2>&1
[ -z "$(find . -name 'eggs-chaos-*')" ]
USER
