#!/bin/busybox sh
# shellcheck shell=dash
# The first process of the guest that boot.sh starts. If it fails, the kernel panics, which ends QEMU.
set -eu
/bin/busybox --install -s /bin
export PATH=/bin
mkdir -p /dev /proc /host /disk /new
mount -t devtmpfs devtmpfs /dev
mount -t proc proc /proc
modprobe -a virtio_pci virtio_blk 9pnet_virtio 9p overlay crc32c_generic ext4

mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=512000 host /host
mount -t ext4 -o noinit_itable,discard /dev/vda /disk
mkdir /disk/upper /disk/work
mount -t overlay -o lowerdir=/host,upperdir=/disk/upper,workdir=/disk/work root /new

# The tests get plain ext4 for their temporary files. /tmp stays, because the checkout may be there.
mkdir -m 1777 /disk/scratch
mkdir -p /new/scratch /new/lib/modules
mount -o bind /disk/scratch /new/scratch
mount -o move /dev /new/dev
mkdir /new/dev/pts /new/dev/shm
mount -t devpts devpts /new/dev/pts
mount -t tmpfs tmpfs /new/dev/shm
ln -s /proc/self/fd /new/dev/fd
ln -s fd/0 /new/dev/stdin
ln -s fd/1 /new/dev/stdout
ln -s fd/2 /new/dev/stderr
mount -t proc proc /new/proc
mount -t sysfs sysfs /new/sys
mount -t cgroup2 cgroup2 /new/sys/fs/cgroup
echo +memory >/new/sys/fs/cgroup/cgroup.subtree_control
ip link set lo up

# From here on, the kernel loads modules when they are needed. FUSE and loop devices have no nodes in /dev until theirs are loaded.
# XFS and btrfs are loaded early, too, because a mount fails if another test is just loading its module.
mount -o bind "/new$(cat /kernel)/lib/modules" /new/lib/modules
mkdir /new/dev/.guest
cp /bin/busybox /run /new/dev/.guest/
ln -s busybox /new/dev/.guest/modprobe
echo /dev/.guest/modprobe >/proc/sys/kernel/modprobe
chroot /new /dev/.guest/modprobe -a fuse loop xfs btrfs
chmod 666 /new/dev/fuse

echo "running on Linux $(uname -r)"
exec switch_root /new /bin/sh -c '/bin/sh /dev/.guest/run </dev/null >/dev/ttyS1; /dev/.guest/busybox poweroff -nf'
