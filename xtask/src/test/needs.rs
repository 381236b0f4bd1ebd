//! The prerequisites of some tests beyond Rust and a shell, and probes that check whether this machine has
//! them.
//!
//! Tests never skip themselves: they fail if a prerequisite is missing. A test that is omitted from this
//! table therefore fails, and never passes without having run.

use std::fmt;
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::steps::root;

#[derive(Debug)]
pub struct Need {
    description: &'static str,
    /// A shell script that checks for the prerequisite. It runs in an empty directory, and `$0` is the path
    /// of the checkout.
    probe: &'static str,
    /// Regular expressions for the names of the tests that have this prerequisite.
    tests: &'static [&'static str],
}

/// The tests that need Linux 6.16.
pub const OF_NEW_KERNEL: &str = "^root::mount::following::mmap_writes_are_stored_when";

pub const OF_SUITE: &[Need] = &[
    Need {
        description: "root with the right to mount",
        probe: "touch file; chown 54321 file; unshare --mount mount -t tmpfs probe .",
        tests: &[
            "^(root|upgrade)::",
            "^hosts::dashboard::access::login_link_works_only_once",
            "^hosts::disks::full_disk",
            "^foreign::cloud::rest::web_pages_and_other_local_users",
            "^foreign::s3::(doors::|sdk::version_listings|sdk::objects_and_files)",
            "^store::tests::full::",
            "^thread::refused::(damaged_state_is_removed|full_disk|read_only_disk|state_is_rebuilt_to_free)",
        ],
    },
    Need {
        description: "FUSE mounts",
        probe: "exec 3<>/dev/fuse; unshare --mount mount -t fusectl probe .",
        tests: &[
            "^upgrade::",
            "^root::(chaos|containers|manual|monitoring|mount|mounts|quotas|sync)::",
            "^root::access::areas::mount_works",
            "^root::access::rights::refused_mount",
            "^root::csi_node::",
            "^hosts::loans::fsx::",
            "^foreign::cloud::tiers::spans_move_to_the_bucket_and_back",
            "^foreign::cloud::others::.*s3fs",
            "^foreign::s3::history_space::(figures|advice)",
            "^foreign::s3::(clients::s3fs|doors::|sdk::version_listings|sdk::objects_and_files)",
        ],
    },
    Need {
        description: "Linux 6.18 and loop devices",
        probe: "exec 3<>/dev/loop-control; { echo 6.18; uname -r; } | sort -CV",
        tests: &["^root::mount::syncing::"],
    },
    Need {
        description: "ext4 on a loop device",
        probe: "truncate -s 16M image; mkfs.ext4 -qF image; mkdir disk; unshare --mount mount -o loop image disk",
        tests: &[
            "^upgrade::",
            "^foreign::s3::history_space::advice",
            "^root::(drives|full_disk|heavy_crash|limits)::",
            "^root::mount::(cache::frozen_|outages::(dead_)?cache_disk|suites::|waiting::closed_)",
            "^root::mount::journal::(power_cut|.*disk_hangs)",
            "^hosts::doctor::doctor_reports_real_faults",
            "^hosts::exactly_once::.*disk_is_full",
            "^hosts::sharing::all_janitors_move",
            "^hosts::supervised::a_hung",
        ],
    },
    Need {
        description: "ext4, XFS and btrfs on loop devices",
        probe: "mkdir disk; for kind in ext4 xfs btrfs; do \
                truncate -s 300M $kind; mkfs.$kind -q $kind; unshare --mount mount -o loop $kind disk; done",
        tests: &["^root::file_systems::", "^root::drives::model::"],
    },
    Need {
        description: "mergerfs",
        probe: "exec 3<>/dev/fuse; command -v mergerfs",
        tests: &["^root::file_systems::mergerfs"],
    },
    Need {
        description: "network namespaces, ip and tc",
        probe: "unshare --net sh -ec 'ip link add switch type bridge; \
                ip link add left type veth peer name right; tc qdisc add dev left clsact'",
        tests: &[
            "^upgrade::",
            "^root::(containers|cuts|encrypted|partition|setup)::",
            "^root::access::(invited|local_ports)::",
            "^root::mount::locks::.*partitions",
            "^hosts::starting::(systemd_units|single_machine|daemon_refuses_to_start_on_unreachable)",
        ],
    },
    Need {
        description: "process namespaces and overlay mounts",
        probe: "mkdir upper work merged; unshare --mount --uts --pid --fork --mount-proc \
                mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work probe merged",
        tests: &["^root::(containers|mount::overlay|setup)::"],
    },
    Need { description: "strace", probe: "strace --quiet=exit true", tests: &["^root::idle_drives::"] },
    Need {
        description: "Linux 6.16",
        probe: "{ echo 6.16; uname -r; } | sort --version-sort --check",
        tests: &[OF_NEW_KERNEL],
    },
    Need {
        description: "the right to create cgroups with the memory controller",
        probe: "cd /sys/fs/cgroup; test -w memory/cgroup.procs || \
                { test -w cgroup.procs; grep -qw memory cgroup.subtree_control; }",
        tests: &["::little_memory::", "^root::limits::.*small_cgroup"],
    },
    Need {
        description: "extended attributes in the temporary directory",
        probe: r#"python3 -c 'import os; os.setxattr(".", "user.probe", bytes(1500))'"#,
        tests: &["^hosts::xattrs::", "^xattrs::tests::xattrs_round_trip_through_a_local_file"],
    },
    Need {
        description: "curl and openssl",
        probe: "curl --version; openssl version",
        tests: &[
            "^hosts::dashboard::",
            "^foreign::s3::history_space::",
            "^hosts::starting::systemd_units",
            "^root::(access::python|containers|monitoring|quotas)::",
            "^root::setup::home::cloud_",
            "^foreign::(cloud|manual|s3)::",
        ],
    },
    Need {
        description: "Python 3",
        probe: "python3 -c 'import sqlite3'",
        tests: &[
            "^hosts::leases::.*terminals",
            "^root::(chaos::hunts|mount::acls|setup)::",
            "^root::mount::(following|locks|restarts|stopped|writing)::",
        ],
    },
    Need {
        description: "a Python environment with packages from PyPI",
        probe: "python3 -m venv venv; venv/bin/pip download --retries 1 --no-deps grpcio-tools==1.86.0",
        tests: &["^root::access::python::"],
    },
    Need {
        description: "git, vim and perl",
        probe: "git --version; vim --version; perl --version",
        tests: &[
            "^root::mount::(links::cp_tar_and_git|writing::git_and_vim)",
            "^root::chaos::hunts::replay_",
        ],
    },
    Need {
        description: "fusermount3",
        probe: "fusermount3 --version",
        tests: &["^root::(chaos::mounts|mount::ends|mount::restarts)::"],
    },
    Need {
        description: "exFAT through FUSE, and ext4, on loop devices",
        probe: "truncate -s 16M image; mkfs.exfat image; mkfs.ext4 -qF image; command -v mount.exfat-fuse; losetup --find",
        tests: &["^root::sync::spellings::"],
    },
    Need {
        description: "NTFS and FAT through FUSE",
        probe: "truncate -s 16M image; mkntfs -FQq image; mkfs.vfat image; command -v ntfs-3g; command -v fusefat",
        tests: &["^root::sync::.*without_owners"],
    },
    Need {
        description: "Samba with its modules, and smbclient",
        probe: r#"smbclient --version; test -e "$(smbd -b | sed -n 's/^ *MODULESDIR: //p')/vfs/shadow_copy2.so""#,
        tests: &["^root::mount::samba::"],
    },
    Need {
        description: "fsx and pjdfstest",
        probe: "fsx --version; pjdfstest --version",
        tests: &["^root::(chaos|mount)::suites::", "^hosts::loans::fsx::"],
    },
    Need {
        description: "helm, docker-compose and Python's yaml",
        probe: "helm version; docker-compose version; python3 -c 'import yaml'",
        tests: &["^root::containers::"],
    },
    Need {
        description: "MinIO, Garage, Azurite and rclone",
        probe: "minio --version; garage --version; command -v azurite-blob; rclone version",
        tests: &[
            "^foreign::cloud::(attributes|backups|compat|copies|credentials|encrypted|export|holds|janitors|needs|others|peers|reach|sync|tiers|versions)::",
            "^foreign::s3::(beside_minio|doors)::",
            "^foreign::manual::.*_(cloud|minio)_",
        ],
    },
    Need { description: "MinIO", probe: "minio --version", tests: &["^root::setup::home::cloud_"] },
    Need {
        description: "rclone and restic",
        probe: "rclone version; restic version",
        tests: &["^foreign::s3::(programs::|sdk::version_listings)"],
    },
    Need {
        description: "the AWS CLI 1.29 or 2.13",
        probe: r"aws --version | grep -E '^aws-cli/(1\.(29|[3-9][0-9])|2\.(1[3-9]|[2-9][0-9]))'",
        tests: &["^foreign::manual::.*_(s3|minio)_", "^foreign::s3::clients::command_line_clients"],
    },
    Need {
        description: "MinIO's mc, and s3cmd",
        probe: "mc --version | grep MinIO; s3cmd --version",
        tests: &["^foreign::cloud::(credentials|versions)::", "^foreign::s3::clients::command_line_clients"],
    },
    Need {
        description: "s3fs",
        probe: "s3fs --version",
        tests: &["^foreign::cloud::others::.*s3fs", "^foreign::s3::clients::s3fs"],
    },
    Need {
        description: "ACLs in the temporary directory, setfattr and rsync",
        probe: "setfacl -m u:0:r .; setfattr -n user.probe .; rsync --version",
        tests: &["^root::mount::(acls|overlay)::", "^foreign::s3::doors::"],
    },
    Need {
        description: "Node.js, and the AWS SDK in EGGS_TEST_NODE_MODULES",
        probe: r#"node --version; ls "${EGGS_TEST_NODE_MODULES?}/@aws-sdk/lib-storage""#,
        tests: &["^foreign::s3::clients::javascript"],
    },
    Need {
        description: "the JSON format of rustdoc 1.100",
        probe: r#"touch probe.rs; "$0/xtask/src/api/rustdoc.sh" -Zunstable-options --output-format json probe.rs
                  grep -q '"format_version":61' doc/probe.json"#,
        tests: &["^api::tests::(breaking_changes|listing_covers|compatible_additions)"],
    },
    Need { description: "faketime", probe: "faketime -f +0 true", tests: &["^foreign::cloud::mishaps::"] },
    Need {
        description: "faketime, and a Python with boto3 in EGGS_TEST_PYTHON",
        probe: r#"faketime -f +0 true; "${EGGS_TEST_PYTHON?}" -c 'import boto3, pytest'"#,
        tests: &[
            "^foreign::s3::(beside_minio::|browsers::|clients::command_line_clients|crowd::|doors::|from_minio::|guard::|sdk::|suites::s3tests)",
        ],
    },
    Need {
        description: "a Python with s3fs in EGGS_TEST_S3FS_PYTHON",
        probe: r#""${EGGS_TEST_S3FS_PYTHON?}" -c 'import s3fs'"#,
        tests: &["^foreign::s3::sdk::version_listings"],
    },
    Need {
        description: "Node.js, Chromium and `npm ci` in gateways/dashboard/web",
        probe: r#"node --version; chromium --version; ls "$0/gateways/dashboard/web/node_modules/playwright-core""#,
        tests: &["^foreign::chromium::"],
    },
    Need { description: "Chromium", probe: "chromium --version", tests: &["^foreign::s3::browsers::"] },
    Need {
        description: "MinIO, mc, Chromium, and minio-py and django-storages in EGGS_TEST_PYTHON",
        probe: r#"minio --version; mc --version; chromium --version; "${EGGS_TEST_PYTHON?}" -c 'import minio, storages'"#,
        tests: &["^foreign::s3::from_minio::documented"],
    },
    Need {
        description: "bash, zsh and fish",
        probe: "bash --version; zsh --version; fish --version",
        tests: &["^foreign::completion::shells_"],
    },
    Need {
        description: "qemu-user",
        probe: "qemu-x86_64 --version",
        tests: &["^foreign::old_processor::.*on_an_old_processor"],
    },
];

/// The needs of ignored tests, which only the soak runs. `.ci/tools --soak` installs these tools.
pub const OF_SOAK: &[Need] = &[Need {
    description: "s3s-e2e",
    probe: "command -v s3s-e2e",
    tests: &["^foreign::s3::suites::s3s_e2e"],
}];

/// A need whose probe has failed.
#[derive(Debug)]
pub struct Missing {
    need: &'static Need,
    why: String,
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LEFT OUT: the tests that need {} ({})", self.need.description, self.why)?;
        self.need.tests.iter().try_for_each(|tests| write!(f, "\n    {tests}"))
    }
}

/// Whether a missing need is an error.
pub fn are_required() -> bool {
    std::env::var_os("EGGS_CI").is_some_and(|ci| ci == "1")
}

pub fn probe(needs: impl IntoIterator<Item = &'static Need>) -> Result<Vec<Missing>> {
    let mut missing = Vec::new();
    for need in needs {
        let directory = tempfile::tempdir()?;
        let mut shell = Command::new("sh");
        shell.args(["-ec", need.probe]).arg(root()).current_dir(&directory).stdin(Stdio::null());
        let output = shell.output()?;
        if !output.status.success() {
            let complaints = String::from_utf8_lossy(&output.stderr);
            let why = complaints.lines().last().unwrap_or("not found").to_owned();
            missing.push(Missing { need, why });
        }
    }
    Ok(missing)
}

/// Returns the nextest filter `filter` without the tests whose prerequisites are missing.
pub fn without(filter: &str, missing: &[Missing]) -> String {
    let tests = missing.iter().flat_map(|missing| missing.need.tests);
    tests.fold(format!("({filter})"), |filter, tests| format!("{filter} - test(/{tests}/)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_probe_excludes_and_lists_its_tests() {
        const NEEDS: &[Need] = &[
            Need { description: "a directory", probe: "touch file", tests: &["^kept::"] },
            Need { description: "a tool", probe: "echo no tool >&2; false; true", tests: &["^a::", "^b::"] },
        ];
        let missing = probe(NEEDS).unwrap();
        assert_eq!(without("all()", &missing), "(all()) - test(/^a::/) - test(/^b::/)");
        assert_eq!(
            missing[0].to_string(),
            "LEFT OUT: the tests that need a tool (no tool)\n    ^a::\n    ^b::"
        );
    }
}
