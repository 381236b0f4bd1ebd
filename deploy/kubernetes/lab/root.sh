# shellcheck shell=bash
# Makes a root of its own for the first process of new namespaces: that of the lab, and that of each node.
# The caller's other mounts are left behind, so nothing in there can reach the machine's files or disks.

read_only() { # source, target
    mount --bind "$1" "$2"
    mount -o remount,bind,ro "$2"
}

# Privileged pods get all devices of their node, so a node has only harmless ones.
make_dev() { # directory
    local device
    mount -t tmpfs -o mode=755 dev "$1"
    for device in null:1:3 zero:1:5 full:1:7 random:1:8 urandom:1:9 tty:5:0 fuse:10:229; do
        IFS=: read -r name major minor <<<"$device"
        mknod -m 666 "$1/$name" c "$major" "$minor"
    done
    # The kubelet insists on the kernel's log.
    mkfifo "$1/kmsg"
    mkdir "$1"/{pts,shm}
    mount -t devpts -o newinstance,ptmxmode=666 devpts "$1/pts"
    mount -t tmpfs shm "$1/shm"
    ln -s pts/ptmx "$1/ptmx"
    ln -s /proc/self/fd "$1/fd"
    ln -s fd/0 "$1/stdin"
    ln -s fd/1 "$1/stdout"
    ln -s fd/2 "$1/stderr"
}

# Only the settings below net/ belong to a namespace. The others are the machine's, and become read-only.
make_proc() { # directory
    mount -t proc proc "$1"
    mount --bind "$1/sys/net" "$1/sys/net"
    mount --rbind "$1/sys" "$1/sys"
    mount -o remount,bind,ro "$1/sys"
}

make_sys() { # directory
    mount -t sysfs sysfs "$1"
    mount -o remount,bind,ro "$1"
    mount -t cgroup2 cgroup2 "$1/fs/cgroup"
}

enter_root() { # own directory, and the directories that become /lab/cache, /lab/deploy and /lab/run
    local own=$1 root=$1/root
    mkdir -p "$own"/{root,upper,work,var,mnt}
    mount -t overlay -o "lowerdir=$2/root,upperdir=$own/upper,workdir=$own/work" overlay "$root"
    # Container engines cannot keep their layers on an overlay.
    mount --bind "$own/var" "$root/var"
    mount --bind "$own/mnt" "$root/mnt"
    ln -s ../run "$root/var/run"
    mkdir -p "$root"/var/{lib,log,tmp,cache} "$root"/lab/{cache,deploy,run} "$root/old"
    mount -t tmpfs -o mode=755 run "$root/run"
    read_only "$2" "$root/lab/cache"
    read_only "$3" "$root/lab/deploy"
    mount --bind "$4" "$root/lab/run"
    make_dev "$root/dev"
    make_proc "$root/proc"
    make_sys "$root/sys"

    cd "$root" || exit
    pivot_root . old
    hash -r
    cd / || exit
    umount --lazy /old
    ip link set lo up
    # A cgroup with processes cannot hand controllers to its children.
    mkdir /sys/fs/cgroup/init
    echo 0 >/sys/fs/cgroup/init/cgroup.procs
}
