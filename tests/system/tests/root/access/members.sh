#!/bin/sh
# Users who are not root work on the same files, each in a mount of their own. Runs as root in namespaces of its own for mounts and
# processes. The argument is a folder with eggsctl, and with their logins in the files ann, bob and cleo. All are writers of /lab/x.
# Cleo is also a reader of the cluster.
set -eu
top=$1
cd "$top"
chmod 755 .

# fusermount3 wants users to have a name, and the right to open /dev/fuse, which udev gives to all.
mkdir private
mount -t tmpfs private private
mknod private/fuse c 10 229
chmod 666 private/fuse
mount --bind private/fuse /dev/fuse
cat /etc/passwd >private/passwd
for user in ann:54001 bob:54002 cleo:54003; do
    name=${user%:*} id=${user#*:}
    echo "$name:x:$id:$id::$top/$id:/bin/sh" >>private/passwd
    mkdir -p "$id/m"
    mv "$name" "$id/login"
    chown -R "$id:$id" "$id"
done
mount --bind private/passwd /etc/passwd

# Runs the script on standard input as a user, who is also in the group 54000.
as_user() {
    (cd "$1" && env -i PATH="$top:$PATH" HOME="$top/$1" setpriv --reuid "$1" --regid "$1" --groups 54000 sh -euxc "$(cat)" </dev/null)
}

as_user 54001 <<'ANN'
umask 077
eggsctl login <login
eggsctl mount m /lab/x
echo ann >m/by-mount
echo ann >>m/old
mkdir m/closed local
echo ann >local/f
echo ann >local/of-group
chgrp 54000 local/of-group
rsync -a local/ m/by-rsync
cp -p local/f m/by-cp
chmod 600 m/by-cp
eggsctl put local/f /lab/x/by-put
eggsctl mkdir /lab/x/by-mkdir
eggsctl sync local eggs:/lab/x/by-sync
# No process of git may stay behind in the mount.
git init -q m/repo
git -C m/repo config maintenance.auto false
git -C m/repo -c user.name=ann -c user.email=ann@lab commit -q --allow-empty -m one
ANN

as_user 54002 <<'BOB'
eggsctl login <login
eggsctl mount m
[ "$(ls m)" = lab ]
[ "$(ls m/lab)" = x ]
cd m/lab/x
for file in by-mount by-cp by-put by-rsync/f by-sync/f closed/new by-mkdir/new; do
    echo bob >>$file
done
chmod 400 by-cp
git -C repo -c user.name=bob -c user.email=bob@lab commit -q --allow-empty -m two
cp ../../.eggs/snapshots/all/lab/x/old restored
cd
eggsctl umount m
BOB

as_user 54003 <<'CLEO'
eggsctl login <login
eggsctl mount m /lab/x
chmod u+w m/by-cp
echo cleo >>m/by-cp
echo cleo >m/by-reader
eggsctl umount m
CLEO

# The snapshot "early" is older than /lab/x.
as_user 54001 <<'ANN'
[ "$(ls m/.eggs/snapshots)" = all ]
[ "$(cat m/.eggs/snapshots/all/old)" = old ]
echo ann >>m/closed/new
eggsctl umount m
eggsctl mount --stored-owners m /lab/x
[ "$(stat -c %u m/old)" = 0 ]
eggsctl umount m
ANN
