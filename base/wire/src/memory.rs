//! How much memory this process may use, so that buffers, caches and indexes can follow the host.

use std::fs;
use std::path::Path;

/// What is assumed where `/proc` cannot be read.
const UNKNOWN_BYTES: u64 = 2 << 30;

/// The host's memory in bytes, or the limit of this process's cgroup if that is less.
pub fn of_host() -> u64 {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let installed = installed(&read("/proc/meminfo")).unwrap_or(UNKNOWN_BYTES);
    let limit = cgroup_limit(&read("/proc/self/cgroup"), Path::new("/sys/fs/cgroup"));
    limit.map_or(installed, |limit| limit.min(installed))
}

fn installed(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

/// The lowest limit of the cgroups in `memberships` and of their parents, in version 1 or 2.
fn cgroup_limit(memberships: &str, root: &Path) -> Option<u64> {
    let limit_of = |line: &str| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, group) = rest.split_once(':')?;
        let (hierarchy, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        // A container may see only its own group, at the root. "max" is not a number: no limit.
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        let texts = groups.filter_map(|at| fs::read_to_string(hierarchy.join(at).join(file)).ok());
        texts.filter_map(|text| text.trim().parse::<u64>().ok()).min()
    };
    memberships.lines().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_above_a_process_counts() {
        assert_eq!(installed("MemTotal:    2048 kB\nMemFree: 1 kB\n"), Some(2 << 20));
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::create_dir_all(root.join("slice/unit")).unwrap();
        fs::create_dir_all(root.join("memory")).unwrap();
        fs::write(root.join("slice/unit/memory.max"), "max\n").unwrap();
        assert_eq!(cgroup_limit("0::/slice/unit\n", root), None);
        fs::write(root.join("slice/memory.max"), "4096\n").unwrap();
        assert_eq!(cgroup_limit("0::/slice/unit\n", root), Some(4096));
        fs::write(root.join("memory/memory.limit_in_bytes"), "512\n").unwrap();
        assert_eq!(cgroup_limit("5:cpu:/\n4:memory:/docker/a\n", root), Some(512));
    }
}
