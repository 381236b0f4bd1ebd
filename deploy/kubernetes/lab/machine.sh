# shellcheck shell=bash
# What the lab does on the machine itself: it makes and removes its cgroup, and checks that nothing else has changed.

# A cgroup below the caller's, named after the lab's directory.
cgroup_of() { # directory of the lab
    local top own
    top=$(findmnt --types cgroup2 --noheadings --first-only --output TARGET)
    own=$(sed -n 's/^0:://p' /proc/self/cgroup)
    echo "$top${own%/}/eggsfs-lab-$(cksum <<<"$1" | cut -d' ' -f1)"
}

# What engines and kubelets change if they can. Counters and the mounts of other people's FUSE programs are left out.
describe_machine() (
    # Some settings cannot be read, and a machine may lack a firewall.
    set +e
    grep -v ' fuse[. ]' /proc/self/mounts
    find /proc/sys -type f -perm -u=rw ! -name ns_last_pid -exec grep -Hs '' {} + | sort
    find /etc -xdev -printf '%p %s %T@\n' | sort
    tail -n +3 /proc/net/dev | cut -d: -f1
    grep -Hs '' /proc/net/{route,ip_tables_names,ip6_tables_names} /proc/sys/kernel/hostname
    for lister in iptables-save 'nft --stateless list ruleset'; do
        $lister 2>/dev/null | sed '/^#/d; s/\[[0-9:]*\]//'
    done
    true
)

# No signal ends a program that waits for a dead mount. Only nodes are searched, whose roots have none of the machine's mounts.
abort_fuse() { # cgroup
    local pid connection
    find "$1/nodes" -name cgroup.procs -exec cat {} + 2>/dev/null | while read -r pid; do
        sed -n 's/^[0-9]* [0-9]* 0:\([0-9]*\) .* - fuse[. ].*/\1/p' "/proc/$pid/mountinfo" 2>/dev/null
    done | sort -u | while read -r connection; do
        # shellcheck disable=SC2016
        unshare --mount sh -c 'cd /sys/fs/fuse; mount -t fusectl fusectl connections; echo 1 >"connections/$1/abort"' - "$connection" 2>/dev/null
    done
    true
}

# Ends all processes of the lab, and with them its namespaces. The logs stay.
tear_down() { # directory of the lab
    local cgroup
    cgroup=$(cat "$1/cgroup" 2>/dev/null) || return 0
    if [[ -d $cgroup ]]; then
        abort_fuse "$cgroup" || true
        echo 1 >"$cgroup/cgroup.kill"
        for _ in {1..300}; do
            grep -q 'populated 0' "$cgroup/cgroup.events" && break
            sleep 0.2
        done
        find "$cgroup" -depth -type d -exec rmdir {} + || return
    fi
    if [[ -d $1/run ]]; then
        rm -rf "$1/logs"
        mv "$1/run/logs" "$1/logs"
        # Mountpoints were made immutable.
        find "$1/run" -type d \( -path '*/mnt/*' -o -path '*/kubelet/*' \) -exec chattr -i {} + 2>/dev/null || true
        rm -rf --one-file-system "$1/run"
    fi
    rm "$1/cgroup"
}
