//! Determines how much memory this process may use, so that buffers, caches and indexes can be sized to the
//! host.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

/// The amount of memory that is assumed if `/proc` cannot be read.
const UNKNOWN_BYTES: u64 = 2 << 30;
/// The amount of memory at which buffers reach their full size. The full sizes of all buffers of one program
/// add up to about half of this.
const AMPLE_BYTES: u64 = 4 << 30;
/// The amount of memory below which buffers stop shrinking, because a single request must still fit.
const SCARCE_BYTES: u64 = 128 << 20;

/// Returns the host's memory in bytes, or the limit of this process's cgroup if that is less.
pub fn of_host() -> u64 {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let installed = installed(&read("/proc/meminfo")).unwrap_or(UNKNOWN_BYTES);
    let limit = cgroup_limit(&read("/proc/self/cgroup"), Path::new("/sys/fs/cgroup"));
    limit.map_or(installed, |limit| limit.min(installed))
}

/// Scales the limit of a buffer, a cache or a number of concurrent requests to the memory of this process.
///
/// Returns `full` with 4 GiB or more, and proportionally less down to 128 MiB. The result is rounded up. The
/// memory size is read only once, so all limits of a process are consistent.
pub fn scaled(full: usize) -> usize {
    static MEMORY_BYTES: LazyLock<u64> = LazyLock::new(of_host);
    scaled_to(*MEMORY_BYTES, full)
}

fn scaled_to(memory_bytes: u64, full: usize) -> usize {
    let memory_bytes = memory_bytes.clamp(SCARCE_BYTES, AMPLE_BYTES);
    (full as u128 * u128::from(memory_bytes)).div_ceil(AMPLE_BYTES.into()) as usize
}

fn installed(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

/// Returns the lowest memory limit of the cgroups in `memberships` and their ancestors, for cgroup version 1
/// or 2.
///
/// `memory.high` counts as a limit: above it the kernel throttles the process almost to a halt, unless it can
/// swap.
fn cgroup_limit(memberships: &str, root: &Path) -> Option<u64> {
    let limit_of = |line: &str| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, group) = rest.split_once(':')?;
        let (hierarchy, files): (_, &[&str]) = match controllers {
            "" => (root.to_owned(), &["memory.max", "memory.high"]),
            "memory" => (root.join("memory"), &["memory.limit_in_bytes"]),
            _ => return None,
        };
        // A container may see only its own cgroup, at the root. The value "max" does not parse as a number,
        // and means no limit.
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        let groups = groups.map(|at| hierarchy.join(at));
        let paths = groups.flat_map(|group| files.iter().map(move |file| group.join(file)));
        let texts = paths.filter_map(|path| fs::read_to_string(path).ok());
        texts.filter_map(|text| text.trim().parse::<u64>().ok()).min()
    };
    memberships.lines().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_in_cgroup_hierarchy_applies() {
        assert_eq!(installed("MemTotal:    2048 kB\nMemFree: 1 kB\n"), Some(2 << 20));
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::create_dir_all(root.join("slice/unit")).unwrap();
        fs::create_dir_all(root.join("memory")).unwrap();
        fs::write(root.join("slice/unit/memory.max"), "max\n").unwrap();
        assert_eq!(cgroup_limit("0::/slice/unit\n", root), None);
        fs::write(root.join("slice/memory.max"), "4096\n").unwrap();
        assert_eq!(cgroup_limit("0::/slice/unit\n", root), Some(4096));
        fs::write(root.join("slice/unit/memory.high"), "2048\n").unwrap();
        assert_eq!(cgroup_limit("0::/slice/unit\n", root), Some(2048));
        fs::write(root.join("slice/memory.high"), "1024\n").unwrap();
        assert_eq!(cgroup_limit("0::/slice/unit\n", root), Some(1024));
        fs::write(root.join("memory/memory.limit_in_bytes"), "512\n").unwrap();
        assert_eq!(cgroup_limit("5:cpu:/\n4:memory:/docker/a\n", root), Some(512));
    }

    #[test]
    fn limits_shrink_with_the_memory_but_never_to_zero() {
        let memories = [0, 128 << 20, 512 << 20, 4 << 30, u64::MAX];
        assert_eq!(memories.map(|memory| scaled_to(memory, 256)), [8, 8, 32, 256, 256]);
        assert_eq!(scaled_to(0, 1), 1);
        assert_eq!(scaled_to(u64::MAX, usize::MAX), usize::MAX);
    }
}
