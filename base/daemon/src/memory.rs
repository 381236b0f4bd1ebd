//! How much memory this process may use, so that caches and indexes can follow the host.

use std::fs;
use std::path::Path;

/// What is assumed where `/proc` cannot be read.
const UNKNOWN_BYTES: u64 = 2 << 30;

/// The setting of programs that have shards.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct MetadataArgs {
    /// Memory for the rows of the shards, as in 4G; at least 32M is used [default: an eighth of the host's memory, and at least 128M]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub metadata_memory: Option<u64>,
}

/// The host's memory in bytes, or the limit of this process's cgroup if that is less.
pub fn of_host() -> u64 {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let installed = installed(&read("/proc/meminfo")).unwrap_or(UNKNOWN_BYTES);
    let limit = cgroup_limit(&read("/proc/self/cgroup"), Path::new("/sys/fs/cgroup"));
    limit.map_or(installed, |limit| limit.min(installed))
}

/// Parses a setting such as `512M` or `4GiB`. Units are powers of 1024.
///
/// # Errors
/// For people: what is expected.
pub fn size(text: &str) -> Result<u64, String> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    // A bare number could be meant as bytes or as MiB.
    let unit_bytes: Option<u64> = match unit.trim_start().to_ascii_uppercase().as_str() {
        "K" | "KB" | "KI" | "KIB" => Some(1 << 10),
        "M" | "MB" | "MI" | "MIB" => Some(1 << 20),
        "G" | "GB" | "GI" | "GIB" => Some(1 << 30),
        "T" | "TB" | "TI" | "TIB" => Some(1 << 40),
        _ => None,
    };
    let bytes =
        unit_bytes.zip(number.parse::<u64>().ok()).and_then(|(unit, number)| number.checked_mul(unit));
    let expected = || "a whole number above 0 with K, M, G or T is expected, as in 512M".to_owned();
    bytes.filter(|&bytes| bytes > 0).ok_or_else(expected)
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
    fn a_size_needs_a_unit() {
        assert_eq!(["1k", "512M", "4 GiB"].map(size), [Ok(1 << 10), Ok(512 << 20), Ok(4 << 30)]);
        for wrong in ["", "512", "G", "0M", "-1G", "1.5G", "1X", "99999999999T"] {
            assert!(size(wrong).is_err(), "{wrong}");
        }
    }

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
