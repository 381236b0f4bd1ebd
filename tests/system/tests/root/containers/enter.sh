#!/bin/sh
# Makes the root of a container in the mount namespace of the caller, and runs a command there.
# usage: enter.sh EMPTY-DIRECTORY HOSTNAME [SOURCE TARGET rw|ro|shared|tmpfs]... -- COMMAND...
# The root is read-only. It has the tools of this machine, and the programs under test in /programs.
set -eu
root=$1
echo "$2" >/proc/sys/kernel/hostname
shift 2

mount -t tmpfs -o mode=755 root "$root"
mkdir "$root/etc" "$root/old"
for name in usr bin sbin lib lib64 dev proc sys; do
    if [ -L "/$name" ]; then
        cp -P "/$name" "$root"
    elif [ -d "/$name" ]; then
        mkdir "$root/$name"
        mount --bind "/$name" "$root/$name"
    fi
done
echo 'hosts: files' >"$root/etc/nsswitch.conf"

while [ "$1" != -- ]; do
    if [ -f "$1" ]; then touch "$root$2"; else mkdir -p "$root$2"; fi
    case $3 in
    rw) mount --bind --make-private "$1" "$root$2" ;;
    ro) mount --bind --make-private -o ro "$1" "$root$2" ;;
    shared) mount --rbind "$1" "$root$2" ;;
    tmpfs) mount -t tmpfs --make-shared tmpfs "$root$2" ;;
    esac
    shift 3
done
shift

# Copies of the mounts of other tests must go, or their processes would not end.
cd "$root"
pivot_root . old
cd /
mount --make-rprivate /old
umount --lazy /old
mount -o remount,ro /
exec "$@"
